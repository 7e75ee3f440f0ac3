"""Ties each row of a "Changed behavior" table in CHANGELOG.md to the programs that it could break.

A row is named by its opening words, without links. A changelog line is no permission: a new row
needs a program, or the reason why there is none.
"""

SINCE = "0.4.0"
"""The tables of this version and of all later ones are covered."""

PROGRAMS_OF_ROW = {
    # 0.5.0
    "A job waits 30 minutes": ["judge_is_away_for_a_while", "judge_stays_broken"],
    "A call that times out while": ["sandbox_times_out_on_a_few"],
    "`rl.isolate_rewards` gives each": ["isolated_arguments", "isolated_variable"],
    "A retry repeats only": ["paid_judge_beside_a_parser", "variable_of_one_file"],
    "A new run is refused if its data": ["two_image_columns"],
    # 0.4.0
    "A job runs its own copy": ["job_with_own_code", "preempted_job"],
    "The rewards of one file": [
        *("variable_of_one_file", "arguments_of_one_file", "variable_of_a_common_import"),
        *(
            "arguments_of_unrelated_files",
            "arguments_of_a_common_import",
            "paid_judge_beside_a_parser",
        ),
        *("isolated_arguments", "isolated_variable", "isolated_functions_overlap"),
    ],
    "A run keeps up to 256 MB": ["job_with_own_code"],
    "Through a proxy": ["preempted_job"],
    "`time lost` leaves out": ["time_between_two_jobs"],
    "`run` no longer prints": ["preempted_job"],
    "After `lr_scheduler.total_steps`": ["preempted_job"],
    "A part that does no work": ["job_with_own_code"],
    "A prompt for which engines run out": ["prompt_that_exhausts_engines"],
    "With `recovery.exit_signal_handler`": ["preempted_job"],
    "A reward whose service is away": [
        *("judge_is_away_for_a_while", "judge_stays_broken", "sandbox_times_out_on_a_few"),
        *("reward_asserts_on_the_verdict", "reward_raises_connection_error"),
    ],
    "GPU memory estimates are closer": ["small_cards"],
    "Colocated jobs save in the background": ["lora_on_one_gpu"],
    "To a mirror, an edited reward file": ["mirror_of_0_3_with_an_edited_reward"],
}

# A row in one of these has no program, for the reason given.
CANNOT_BE_NOTICED = {
    "LoRA's frozen base is in bfloat16": "It computed in bfloat16 before, so only memory changes.",
    "`time/take_device_s` and": "Only measured durations change. Every metric keeps its name.",
    "The forwarding pages": "They were pages of the manual.",
    "`.ci/run` runs a fixed set": "It is a tool of this repository, and is not installed.",
    "A mirror also keeps lasting": "It adds files to a store whose layout is not documented.",
}
NEEDS_OTHER_MACHINES = {
    "The GPU recipes also save": "It takes a job on GPUs that lasts ten minutes.",
    "A replica group that fails twice": "It takes a host with idle GPUs.",
    "`check` estimates generation by": "Only jobs on GPUs are planned by their step time.",
    "A transfer of weights is divided": "It takes a node with more than two network devices.",
    "For an engine with `--attn-dp-size`": "Only engines on GPUs get graphs and a fraction.",
    "Repeated errors are counted": "It takes a node whose hardware computes wrongly.",
    "A gradient within": "It takes a GPU that computes wrongly.",
    "Short samples now fill a GPU's": "Micro-batches on a CPU are unchanged.",
    "Below 60 GiB, an engine": "Only engines on GPUs get a reserve.",
    "`run` exits with 1 if other processes": "It takes a GPU that another process fills.",
    "The image caches kernels": "It takes the Docker image and a GPU.",
}
# A program could notice these on one CPU, but none is recorded.
NOT_PINNED = {
    "`qwen3_30b_a3b_math.toml` turns on": "test_released_recipes.py resumes its runs and options.",
    "SIGHUP saves first": "The exit code stays, and tests/supervisor/test_hangups.py holds it.",
    "A sample that no longer fits": "Only time and the order of sums change. The exit code stays.",
    "An `XDG_STATE_HOME` that cannot": "No such job ran, and its exit code was a wrong result.",
    "A script is refused if": "Such a script got wrong rewards. tests/api has the refusals.",
    "Unless it is set, `rollout.max": "It takes three engines and over 64 groups at a time.",
    "The engines get the last step": "The field still names the dtype that the engines got.",
    "The last upload to a mirror": "It takes an upload of over 15 minutes.",
    "`/health?strict` answers 503": "It takes a real job that waits 15 s for its service.",
    "A job takes no code from a mirror": "It takes a mirror with episodes between two turns.",
    "`recovery.calc_ft_timeouts` stores": "tests/supervisor/test_lifted_limits.py has the limits.",
    "An external engine is judged": "tests/engines/test_external_engines.py has the long prefill.",
    "A part that keeps failing without": "By default, it takes failures 10 minutes apart.",
}
