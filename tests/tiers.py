"""Which tests `make test` leaves to `make test-all`. This list is the only place that decides.

An entry is a file name or `file::test`. Every test that is not listed runs in `make test`. CI works
through the list from the top for as long as it has time.
"""

from pathlib import Path

EXTENDED = [
    # Whole jobs.
    "test_smoke.py::test_every_check_passes_and_leaves_no_files",
    "test_poisoned_job.py",
    "test_elastic_job.py::test_below_a_minimum_the_job_saves_and_ends",
    "test_elastic_job.py::test_a_repeated_error_ends_the_job_which_resumes_from_its_last_commit",
    "test_model_families_real.py",
    "test_gpu_schedule.py",
    "test_main_job_faults.py::test_a_trainer_and_an_engine_are_killed_together",
    "test_main_job_faults.py::test_stopped_trainer_comes_back",
    "test_main_job_faults.py::test_interrupted_in_a_step_then_killed_then_finished",
    "test_main_job_input.py",
    "test_debug_modes.py",
    "test_wheel.py",
    "test_semi_sync_job.py",
    "test_preempted_job.py",
    "test_one_engine_job.py",
    "test_observed_job.py",
    "test_main_job_roles.py",
    "test_chaos_job.py",
    "test_session_job.py",
    "test_holders_job.py",
    "test_standby_job.py",
    "test_resubmit_job.py",
    "test_placed_job.py",
    "test_trainer_outage.py",
    "test_wedged_groups.py",
    "test_supervisor_by_hand.py",
    "test_supervisor_stop.py",
    "test_transport_of_job.py",
    "test_smoke.py::test_the_job_for_one_gpu_passes_and_a_wrong_result_is_a_fault",
    "test_colocated_job.py",
    # Real trainers.
    "test_fenced_trainers.py",
    "test_spanning_trainers.py",
    "test_colocated_trainers.py",
    "test_simulated_device.py",
    "test_ended_groups.py",
    "test_trainer_isolation.py",
    "test_exactly_once.py",
    "test_packed_trainers.py",
    "test_trainer_checkpoints.py",
    "test_replica_loss.py",
    "test_trainer_exits.py",
    "test_numeric_safety.py",
    "test_semi_sync_groups.py",
    "test_double_faults.py",
    "test_trainer_uploads.py",
    "test_trainer_input.py",
    "test_observed_trainers.py",
    "test_joiners.py",
    "test_group_timeouts.py",
    "test_inprocess_restart.py",
    "test_standby_trainers.py",
    "test_wedged_ranks.py",
    "test_chaos_trainers.py",
    "test_quorum_members.py",
    "test_trainer_groups.py::test_stop_and_resume_goes_on_with_the_same_batches",
    # Real engines.
    "test_engine_logprobs.py",
    "test_serving_real.py",
    "test_rollout_real.py",
    "test_streamed_requests_real.py",
    "test_weights_real.py",
    "test_pipeline_engine.py",
    "test_bfloat16_job.py",
    "test_detection_real.py",
    "test_replaced_engine.py",
    "test_engine_groups_real.py",
    "test_gateway_real.py",
    # Serving over fake engines, weight transfer, and the status page.
    "test_engine_lifecycle.py::test_thirty_kills_leave_nothing_behind",
    "test_engine_scaling.py",
    "test_weight_servers.py",
    "test_node_servers.py",
    "test_serving_detection.py",
    "test_engine_adoption.py",
    "test_version_growth.py",
    "test_engine_groups.py",
    "test_colocated_engines.py",
    "test_external_engines.py",
    "test_engine_lending.py",
    "test_engine_profiles.py",
    "test_gateway_faults.py",
    "test_weight_servers_of_session.py",
    "test_nixl_crash.py",
    "test_nixl_frozen.py",
    "test_status_page_real.py",
    # The slowest unit tests.
    "test_checkpoint_saves.py",
    "test_engine_arguments.py::test_every_spelling_means_what_it_means_to_sglang",
    "test_config_resolve.py::test_the_functions_of_another_module_are_called_in_a_child",
    "test_config_resolve.py::test_a_registry_of_ones_own_reaches_every_role_and_the_trainer",
    "test_protocol_simulation.py::test_the_simulation_does_provoke_what_it_claims",
    "test_standby.py::test_a_promotion_that_fails_falls_back_to_a_restart",
    "test_standby_places.py::test_a_standby_that_dies_before_it_comes_leaves_no_place_borrowed",
    "test_shard_ranks.py",
]


def priority(node_id: str) -> int | None:
    """The position of a test in EXTENDED; None for a test of `make test`."""
    path, _, test = node_id.partition("[")[0].partition("::")
    file = Path(path).name
    return next((n for n, entry in enumerate(EXTENDED) if entry in (file, f"{file}::{test}")), None)
