# A job on three worker pods, for KubeRay 1.6 or later.
#
#   kubectl apply -f examples/kubernetes/rayjob.yaml
#
# The job takes 8 of the 12 GPUs. If a worker pod is lost, the job goes on, and the pod that KubeRay
# starts in its place takes the roles that found no room. If the head is lost or the job fails,
# KubeRay retries on a new cluster, which resumes from the run folder.
#
# This has not run on Kubernetes. The tests parse it and plan its job.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: torchtitan-rl-ft
spec:
  backoffLimit: 5                  # counts every exit code but 0
  shutdownAfterJobFinishes: true
  entrypoint: >-
    torchtitan run qwen3_8b_math.toml
    --job.dump_folder=/runs/run-1
    --cluster.launcher=ray
    --cluster.expected_nodes=4
    --cluster.join_timeout_s=600
    --recovery.exit_signal_handler
    --recovery.auto_continue_train
    --rollout.retain_ttl=0
  rayClusterSpec:
    rayVersion: "2.60.0"
    authOptions:
      mode: token                  # KubeRay creates a Secret and gives it to every pod
    headGroupSpec:
      rayStartParams:
        num-cpus: "0"
        disable-usage-stats: "true"
      template:
        spec:
          containers:
            - name: ray-head
              # With torchtitan_rl_ft[torchft,sglang,ray,ucx] and the CUDA toolkit.
              image: &image registry.example/torchtitan-rl-ft:latest
              workingDir: /runs    # holds assets/hf/Qwen3-8B and data/math.jsonl
              env: &env
                - {name: RAY_USAGE_STATS_ENABLED, value: "0"}
                - {name: RAY_USAGE_STATS_REPORT_URL, value: disabled}
              resources:
                limits: {cpu: 8, memory: 32Gi}   # serving, rollout and rewards run here
              volumeMounts:
                - {name: runs, mountPath: /runs}
          volumes:
            - &runs
              name: runs           # ReadWriteMany, with working file locks
              persistentVolumeClaim: {claimName: runs}
    workerGroupSpecs:
      - groupName: gpus
        replicas: 3
        minReplicas: 3
        maxReplicas: 3
        rayStartParams:
          object-store-memory: "1000000000"      # the job does not use it; leave /dev/shm free
        template:
          spec:
            containers:
              - name: ray-worker
                image: *image
                workingDir: /runs
                env: *env
                resources:
                  limits:          # `torchtitan check --nodes 3 --gpus 4` estimates the memory
                    nvidia.com/gpu: 4
                    cpu: 32
                    memory: 256Gi  # /dev/shm counts too
                volumeMounts:
                  - {name: runs, mountPath: /runs}
                  - {name: shm, mountPath: /dev/shm}
            volumes:
              - *runs
              - name: shm
                emptyDir: {medium: Memory, sizeLimit: 64Gi}
