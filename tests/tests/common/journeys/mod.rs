//! The journey table: every command that changes a forest, and every fault that must be reported.
//!
//! Each row plants a forest, runs the application probe, takes its steps, and ends with the check that the probe and
//! `doctor` agree. The targets `nats` and `slow` both compile this module. Each defines `scenario_test!`, which makes
//! tests of the entries of its own tier.

mod accounts;
mod agreement;
mod balance;
mod churn;
mod commands;
mod deploy;
mod external;
mod faults;
mod forest;
mod gate;
mod hostile_share;
mod interrupted;
mod plans;
mod power_loss;
mod rescue;
mod runner;

/// Expands each row `MODULE::STEPS: SETUP(NODES) in TIER, …;` to the tests `scenarios::STEPS::SETUP`. The setups are
/// the functions of [`runner`].
macro_rules! scenarios {
    ($($module:ident::$steps:ident: $($setup:ident($nodes:literal) in $tier:ident),+;)+) => {$(
        mod $steps {$(
            scenario_test!($tier, $setup, {
                super::runner::$setup($nodes, super::runner::TestTier::$tier, super::$module::$steps);
            });
        )+}
    )+};
}

scenarios! {
    commands::apply_settings_and_another_node:      nats_server(3) in Slow, accounts(3) in Slow, nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    commands::grow_then_repair_a_killed_node:       nats_server(1) in Default, nimsforest(1) in Slow,
                                                    built_in_share(1) in Slow, built_in_share_nimsforest(1) in Slow;
    commands::repair_a_grow_that_timed_out:         nats_server(1) in Slow;
    commands::repair_after_all_nodes_are_killed:    nats_server(3) in Slow, accounts(3) in Slow, nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    commands::shrink_to_one_node:                   nats_server(3) in Slow, accounts(3) in Slow, nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    commands::shrink_by_a_dead_node:                built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    commands::replace_a_running_node:               nats_server(3) in Slow, accounts(3) in Slow, nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    commands::replace_a_dead_node:                  nats_server(3) in Slow, accounts(3) in Slow, nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    commands::tell_leftover_consumers_from_data:    nats_server(3) in Slow, nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow;
    commands::revoke_a_node:                        nats_server(3) in Slow, accounts(3) in Slow, nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    commands::set_a_variable_and_restart:           nats_server(3) in Slow, accounts(3) in Slow, nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    commands::upgrade_the_agent_and_the_engine:     nats_server(3) in Slow, accounts(3) in Slow, nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    commands::stop_and_start:                       nats_server(3) in Slow, accounts(3) in Slow, local_nimsforest(1) in Slow;
    commands::verify_and_repair_a_replica:          nats_server(3) in Slow, nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    commands::back_up_and_restore_streams:          nats_server(3) in Slow, nimsforest(3) in Slow;
    commands::back_up_only_outside_the_forest:      built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    commands::restore_over_the_mqtt_streams:        nats_server(3) in Slow, accounts(1) in Slow;
    commands::tear_down_and_restore:                nats_server(1) in Slow, accounts(1) in Slow;
    commands::recreate_from_a_directory:            built_in_share(3) in Slow;
    commands::tear_down_and_plant_again:            nats_server(3) in Slow, nimsforest(1) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(1) in Slow;
    commands::change_the_operators:                 nats_server(1) in Slow, nimsforest(1) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(1) in Slow;

    accounts::restore_the_streams_of_two_accounts:  accounts(3) in Slow;

    balance::grow_and_rebalance:                    nats_server(3) in Slow, accounts(3) in Slow, nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;
    balance::restart_leaves_the_leaders_even:       nats_server(3) in Slow;
    balance::rebalance_sixty_busy_streams:          nats_server(3) in Slow;

    // Only one engine offers these commands.
    commands::add_and_remove_a_user:                nats_server(1) in Default,
                                                    built_in_share(1) in Slow;
    commands::rotate_the_root_ca:                   nats_server(3) in Slow, accounts(3) in Slow,
                                                    built_in_share(3) in Slow;
    commands::change_the_sync_interval:             nimsforest(3) in Slow,
                                                    built_in_share_nimsforest(3) in Slow;
    commands::promote_a_standby_node:               nimsforest(3) in Slow,
                                                    built_in_share_nimsforest(3) in Slow;

    deploy::deployments_lose_no_payment:            nimsforest(3) in Slow,
                                                    built_in_share_nimsforest(3) in Slow;
    deploy::files_that_do_not_work_are_rolled_back: local_nimsforest(1) in Slow;
    deploy::second_device_ends_killed_deployments:  nimsforest(3) in Slow;
    deploy::killed_restore_keeps_nimsforest_stopped: nimsforest(3) in Slow;
    deploy::backup_brings_the_application_back:     nimsforest(3) in Slow, local_nimsforest(1) in Slow;

    external::external_payments_outlast_restarts:   nimsforest(3) in Slow,
                                                    built_in_share_nimsforest(3) in Slow;
    external::every_protocol_passes_through_held:   nimsforest(1) in Slow;
    external::ingress_server_waits_for_held:        nimsforest(3) in Slow;
    external::revoke_restarts_no_ingress_server:    nimsforest(3) in Slow;

    plans::shortcuts_plan_the_same_as_apply:        nats_server(3) in Slow;
    plans::replace_plans_the_same_as_apply:         nimsforest(1) in Slow,
                                                    built_in_share_nimsforest(1) in Slow;
    plans::upgrade_asks_and_ends_at_the_leader:     nats_server(3) in Slow;

    interrupted::killed_changes_of_members:         nats_server(3) in Slow;
    interrupted::killed_changes_of_the_host:        built_in_share(3) in Slow;
    interrupted::killed_rolling_changes:            nats_server(3) in Slow;
    interrupted::killed_changes_of_credentials:     nats_server(3) in Slow,
                                                    built_in_share(3) in Slow;
    interrupted::killed_changes_of_streams:         nats_server(3) in Slow;
    interrupted::killed_revocations:                nats_server(5) in Slow;
    interrupted::killed_stops_teardowns_and_plants: nats_server(3) in Slow;
    interrupted::killed_promotions:                 nimsforest(3) in Slow,
                                                    built_in_share_nimsforest(3) in Slow;
    interrupted::second_device_resumes_an_upgrade:  nimsforest(3) in Slow,
                                                    built_in_share(3) in Slow, built_in_share_nimsforest(3) in Slow;

    gate::limits_below_what_exists_are_refused:     nats_server(3) in Slow;
    gate::emptied_replica_stops_a_restart:          nats_server(3) in Slow;
    gate::acknowledging_clears_a_failed_gate:       nats_server(3) in Slow;
    gate::option_that_stops_a_stream_is_undone:     nats_server(3) in Slow;

    rescue::rescue_keeps_the_survivors_data:        nats_server(3) in Slow, accounts(3) in Slow;
    rescue::rescue_moves_the_share:                 built_in_share(3) in Slow;
    rescue::killed_rescue_is_resumed:               nats_server(3) in Slow;
    rescue::restarted_survivor_needs_a_restore:     nats_server(3) in Slow;

    faults::limit_keeps_streams_from_loading:       nats_server(1) in Slow;
    faults::limit_stops_a_consumer_replica:         nats_server(3) in Slow;
    faults::killed_restore_leaves_a_stream_closed:  nats_server(3) in Slow;
    faults::client_deletes_the_mqtt_consumers:      nats_server(3) in Slow;
    faults::old_disk_snapshot_rolls_a_stream_back:  nats_server(3) in Slow;
    faults::frozen_leader_answers_late:             nats_server(3) in Slow;

    hostile_share::forgeries_change_nothing:        nats_server(3) in Slow;
    hostile_share::replays_and_deletions_only_delay: nats_server(3) in Slow;

    power_loss::nimsforest_skips_no_task:           local_nimsforest(1) in Slow, nimsforest(3) in Slow;
    power_loss::killed_agent_finishes_advancing:    local_nimsforest(1) in Slow;
    power_loss::repair_corrects_a_consumer:         nats_server(3) in Slow;

    churn::ten_minutes_of_churn_raise_no_alarm:     nats_server(3) in Slow;
}
