"""Which command runs a test. These lists are the only place that decides.

An entry is a file name or `file::test`. A test that is not listed runs in `make test-fast` and in
`make test`.
"""

# ruff: noqa: E501

from collections.abc import Container, Iterable
from pathlib import Path

# Left out of `make test`. The values are estimated seconds on two cores, which balance the shards.
EXTENDED = {
    # Whole jobs.
    "test_smoke.py::test_every_check_passes_and_leaves_no_files": 130,
    "test_against_reference.py": 330,
    "test_no_trace.py::test_other_seeds_and_layouts": 540,
    "test_poisoned_job.py": 90,
    "test_forked_job.py": 60,
    "test_recipes_job.py": 80,
    "test_elastic_job.py": 350,
    "test_own_job.py": 60,
    "test_model_families_real.py": 130,
    "test_gpu_schedule.py": 120,
    "test_main_job_faults.py::test_a_trainer_and_an_engine_are_killed_together": 60,
    "test_main_job_faults.py::test_stopped_trainer_comes_back": 60,
    "test_main_job_faults.py::test_interrupted_in_a_step_then_killed_then_finished": 60,
    "test_main_job_input.py": 100,
    "test_debug_modes.py": 150,
    "test_wheel.py": 90,
    "test_semi_sync_job.py": 70,
    "test_preempted_job.py": 130,
    "test_one_engine_job.py": 120,
    "test_observed_job.py": 60,
    "test_main_job_roles.py": 90,
    "test_chaos_job.py": 70,
    "test_session_job.py": 180,
    "test_holders_job.py": 120,
    "test_standby_job.py": 120,
    "test_resubmit_job.py": 90,
    "test_placed_job.py": 40,
    "test_trainer_outage.py": 90,
    "test_wedged_groups.py": 80,
    "test_supervisor_by_hand.py": 60,
    "test_supervisor_stop.py": 40,
    "test_transport_of_job.py": 30,
    "test_smoke.py::test_the_job_for_one_gpu_passes_and_a_wrong_result_is_a_fault": 130,
    "test_colocated_job.py": 60,
    # Real trainers.
    "test_fenced_trainers.py": 70,
    "test_spanning_trainers.py": 40,
    "test_colocated_trainers.py": 40,
    "test_simulated_device.py": 40,
    "test_ended_groups.py": 60,
    "test_trainer_isolation.py": 40,
    "test_exactly_once.py::test_bitwise_where_the_number_of_groups_never_changed": 40,
    "test_exactly_once.py::test_without_a_checkpoint_the_journal_is_replayed_from_the_initial_weights": 30,
    "test_exactly_once.py::test_everything_resumes_from_one_step_whatever_else_is_there": 20,
    "test_exactly_once.py::test_two_groups_of_two_ranks_go_on_as_three_of_one": 20,
    "test_packed_trainers.py": 60,
    "test_trainer_checkpoints.py": 80,
    "test_replica_loss.py": 70,
    "test_trainer_exits.py": 60,
    "test_numeric_safety.py": 40,
    "test_semi_sync_groups.py": 90,
    "test_double_faults.py": 40,
    "test_trainer_uploads.py": 40,
    "test_trainer_input.py": 20,
    "test_observed_trainers.py": 40,
    "test_joiners.py": 90,
    "test_group_timeouts.py": 40,
    "test_inprocess_restart.py": 40,
    "test_standby_trainers.py": 60,
    "test_wedged_ranks.py": 40,
    "test_chaos_trainers.py": 40,
    "test_quorum_members.py": 20,
    "test_trainer_groups.py::test_stop_and_resume_goes_on_with_the_same_batches": 40,
    "test_trainer_groups.py::test_one_steps_gradient_does_not_depend_on_the_layout": 40,
    "test_trainer_groups.py::test_a_sum_that_fails_on_one_rank_refuses_the_step_everywhere_once": 30,
    # Real engines.
    "test_engine_logprobs.py": 40,
    "test_serving_real.py": 200,
    "test_rollout_real.py": 60,
    "test_streamed_requests_real.py": 100,
    "test_weights_real.py": 60,
    "test_pipeline_engine.py": 40,
    "test_bfloat16_job.py": 60,
    "test_detection_real.py": 60,
    "test_replaced_engine.py": 60,
    "test_engine_groups_real.py": 60,
    "test_gateway_real.py": 60,
    "test_engine_keys_real.py::test_every_route_needs_a_key": 30,
    "test_engine_keys_real.py::test_a_server_that_would_bypass_the_key_does_not_start": 30,
    # Serving over fake engines, weight transfer, and the status page.
    "test_engine_lifecycle.py::test_thirty_kills_leave_nothing_behind": 30,
    "test_remote_engines.py::test_requests_leave_a_silent_node": 10,
    "test_weights_faults.py::test_an_engine_that_hangs_in_an_update_is_replaced_after_its_limit": 10,
    "test_weights_faults.py::test_an_engine_that_hangs_is_given_up_however_often_versions_come": 5,
    "test_weights_faults.py::test_the_others_wait_for_no_limit_when_one_is_lost": 15,
    "test_engine_scaling.py": 30,
    "test_weight_servers.py": 30,
    "test_node_servers.py": 30,
    "test_serving_detection.py": 70,
    "test_engine_adoption.py": 60,
    "test_version_growth.py": 30,
    "test_engine_groups.py": 30,
    "test_colocated_engines.py": 30,
    "test_external_engines.py": 30,
    "test_engine_lending.py": 30,
    "test_engine_profiles.py": 30,
    "test_gateway_faults.py": 30,
    "test_weight_servers_of_session.py": 30,
    "test_nixl_crash.py": 30,
    "test_nixl_frozen.py": 30,
    "test_status_page_real.py": 60,
    # The slowest unit tests.
    "test_checkpoint_saves.py": 40,
    "test_engine_arguments.py::test_every_spelling_means_what_it_means_to_sglang": 10,
    "test_config_resolve.py::test_the_functions_of_another_module_are_called_in_a_child": 10,
    "test_config_resolve.py::test_a_registry_of_ones_own_reaches_every_role_and_the_trainer": 10,
    "test_protocol_simulation.py::test_the_simulation_does_provoke_what_it_claims": 10,
    "test_standby.py::test_a_promotion_that_fails_falls_back_to_a_restart": 10,
    "test_standby_places.py::test_a_standby_that_dies_before_it_comes_leaves_no_place_borrowed": 10,
    "test_weights_proof.py::test_gpu_hash_is_sglangs": 30,
    "test_weights_proof.py::test_seeds_draw_what_they_draw_on_a_gpu": 1,
    "test_engine_kernels.py::test_tokens_and_rotations_are_exactly_sglangs": 25,
    "test_poison_prompts.py::test_only_the_culprit_is_dropped_in_every_epoch": 20,
    "test_poison_prompts.py::test_failing_on_everything_stops_early": 15,
    "test_shard_ranks.py": 40,
}

# Core tests beside which no other test runs.
ALONE = {
    # Real jobs, trainers and engines.
    "test_released_job.py",
    "test_no_trace.py",
    "test_main_job.py",
    "test_main_job_faults.py",
    "test_trainer_groups.py",
    "test_exactly_once.py",
    "test_transcript_real.py",
    # Short time limits.
    "test_chaos_faults.py::test_slow_takes_its_share_of_the_time",
    "test_cli.py::test_a_bad_file_is_one_line_in_seconds_without_torch",
    "test_cli.py::test_bad_arguments_are_one_line",
    "test_engine_lifecycle.py::test_a_replacement_joins_with_the_next_version",
    "test_job_supervisor.py::test_killed_role_is_restarted_alone_and_at_once",
    "test_serving_faults.py::test_requests_of_a_killed_engine_finish_elsewhere",
    "test_streamed_requests.py::test_samples_of_a_lost_engine_are_those_of_an_undisturbed_run",
    "test_supervisor_cleanup.py::test_every_step_is_attempted_within_the_budget",
    "test_weights_faults.py::test_a_file_system_that_hangs_holds_up_no_caller",
}

# The other core tests that `make test-fast` leaves out.
SLOW = {
    "test_batch_wait.py",
    "test_benchmark_soak.py",
    "test_chaos_command.py",
    "test_chaos_faults.py",
    "test_chaos_holds.py",
    "test_chaos_injector.py",
    "test_check_plan.py",
    "test_cli.py",
    "test_cluster_placement.py::test_no_assignment_on_a_small_cluster_is_better",
    "test_cluster_survey.py",
    "test_config_toml.py::test_no_document_breaks_the_reader",
    "test_data_hub.py",
    "test_disaggregated_installs.py",
    "test_engine_kernels.py",
    "test_engine_lifecycle.py",
    "test_ettr_properties.py",
    "test_export.py",
    "test_export_served.py",
    "test_foreign_lines.py",
    "test_fragment_stream.py",
    "test_gateway.py",
    "test_gloo_workers.py",
    "test_hang_detector.py",
    "test_holder_exposure.py",
    "test_job_supervisor.py",
    "test_journal_kill.py",
    "test_launcher_contract.py",
    "test_live_benchmark.py",
    "test_math_task.py",
    "test_metric_sinks.py",
    "test_otel.py",
    "test_packaging.py",
    "test_packing.py",
    "test_partial_answers.py",
    "test_poison_prompts.py",
    "test_process_group.py",
    "test_protocol_simulation.py",
    "test_released_commands.py",
    "test_released_files.py",
    "test_released_holders.py",
    "test_released_python.py",
    "test_remote_engines.py",
    "test_replica.py",
    "test_resuming.py",
    "test_rewards.py",
    "test_roles_on_nodes.py",
    "test_rollout_loop.py",
    "test_rollout_role.py",
    "test_rollout_tasks.py::test_no_constant_answer_scores_above_three_tenths",
    "test_run_trace.py::test_100k_samples_take_seconds_and_little_memory",
    "test_scheduler_examples.py",
    "test_serving_faults.py",
    "test_session_reaper.py",
    "test_session_status.py",
    "test_simulator.py",
    "test_smoke.py",
    "test_standby.py",
    "test_streamed_requests.py",
    "test_suite_tiers.py",
    "test_supervisor_cleanup.py",
    "test_supervisor_exits.py",
    "test_supervisor_job.py",
    "test_supervisor_lighthouse.py",
    "test_supervisor_processes.py",
    "test_supervisor_trainer.py",
    "test_verified_later.py",
    "test_warm_up.py",
    "test_weights_faults.py",
    "test_weights_image.py",
    "test_weights_shards.py::test_every_byte_is_written_once_whatever_the_layout",
}


def is_listed(node_id: str, entries: Container[str]) -> bool:
    path, _, test = node_id.partition("[")[0].partition("::")
    file = Path(path).name
    return file in entries or f"{file}::{test}" in entries


def extended_seconds() -> dict[str, float]:
    """The estimated duration of each file's extended tests."""
    files: dict[str, float] = {}
    for entry, seconds in EXTENDED.items():
        file = entry.partition("::")[0]
        files[file] = files.get(file, 0) + seconds
    return files


def seconds_of(files: Iterable[str]) -> dict[str, float]:
    """A file without extended tests counts as a short one."""
    estimates = extended_seconds()
    return {file: estimates.get(file, 5) for file in files}
