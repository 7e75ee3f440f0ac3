# Prometheus alert rules for torchtitan_rl_ft (docs/reference/alerts.md).
# A step's metrics stay until the next commit. The durations suit steps of up to about 10 minutes.
groups:
  - name: torchtitan_rl_ft
    rules:
      # A job that completes stops answering too, often before its last steps are scraped.
      - alert: RLJobGone
        expr: >-
          last_over_time(rl_ft_target_steps[6h]) - last_over_time(rl_ft_step[6h]) > 1
          unless last_over_time(rl_ft_time_left_seconds[6h]) < 120
          unless rl_ft_step
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} stopped answering with {{ $value }} steps left."

      # The job derives the limit of a stall from its own timeouts.
      - alert: RLJobStalled
        expr: rl_ft_healthy == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} makes no progress. /health gives the reason."

      - alert: RLStorageFails
        expr: rl_ft_faults_lasting{symptom="storage"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is paused, because its storage fails or is full."

      - alert: RLServiceDown
        expr: rl_ft_faults_lasting{symptom="service"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} waits, because calls of a reward or its environment keep failing."

      - alert: RLEvaluationFell
        expr: rl_ft_evaluation_fallen == 1
        labels: {severity: critical}
        annotations:
          summary: "The held-out reward of {{ $labels.instance }} has fallen beyond its noise."

      - alert: RLPartParked
        expr: rl_ft_degraded == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A role or engine of {{ $labels.instance }} is out of restarts or has no node."

      - alert: RLMirrorLags
        expr: rl_ft_mirror_trouble == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The uploads of {{ $labels.instance }} to its mirror fail, or do not keep up."

      - alert: RLPartMissing
        expr: >-
          (rl_ft_groups_up < rl_ft_groups_expected or rl_ft_engines_serving < rl_ft_engines_expected)
          unless rl_ft_degraded == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks a trainer group or an engine."

      - alert: RLFaultLasts
        expr: rl_ft_faults_lasting{symptom!~"storage|service"} > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "A part of {{ $labels.instance }} still has the symptom {{ $labels.symptom }}."

      # The count drops when exits turn out to be one lost node. increase() would see a reset.
      - alert: RLFrequentFaults
        expr: rl_ft_faults_total - min_over_time(rl_ft_faults_total[1h]) >= 5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} had {{ $value }} faults within an hour."

      - alert: RLLogprobGap
        expr: rl_ft_logprob_diff_engine > 0.3
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.engine }} of {{ $labels.instance }} disagrees with the trainer."

      # With sparse rewards, most steps may have no gradient at all.
      - alert: RLGradientSpike
        expr: rl_ft_grad_norm > 20 * (quantile_over_time(0.9, rl_ft_grad_norm[6h] offset 15m) > 0)
        labels: {severity: warning}
        annotations:
          summary: "The gradient norm of {{ $labels.instance }} has jumped to {{ $value | humanize }}."

      - alert: RLResponsesTruncated
        expr: rl_ft_truncated_fraction > 0.5
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Most responses of {{ $labels.instance }} are cut at the length limit."
