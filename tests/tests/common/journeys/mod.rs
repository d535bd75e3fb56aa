//! The journeys: every command that changes a forest, and every fault that must be reported.
//!
//! A journey plants one forest and takes its steps in order. After each step, the application probe and `doctor` must
//! agree. The targets `nats`, `system` and `slow` all compile this module. Each defines `journey_test!`, which makes
//! tests of the journeys of its own tier.

mod accounts;
mod adoption;
mod agreement;
mod balance;
mod certificates;
mod churn;
mod commands;
mod deaths;
mod deploy;
mod devices;
mod external;
mod failures;
mod faults;
mod forest;
mod gate;
mod hand_made;
mod hostile_share;
mod interrupted;
mod mqtt_sessions;
mod plans;
mod power_loss;
mod previous_release;
mod private_port;
mod queue;
mod releases;
mod rescue;
mod runner;
mod scale;
mod setups;
mod standbys;
mod sweep;
mod takeovers;
mod team;
mod traffic;
mod tunnel;
mod unchanged;
mod webhooks;

/// Expands each `TIER NAME on SETUP { MODULE::STEP(NODES), … }` to the test `journeys::NAME`. A setup is a function of
/// [`setups`]. `NODES` is the size of the forest before the step, which is planted if the step runs alone.
macro_rules! journeys {
    ($($tier:ident $name:ident on $setup:ident { $($module:ident::$step:ident($nodes:literal),)+ })+) => {$(
        journey_test!($tier, $name, {
            let steps = [$(runner::JourneyStep { name: stringify!($step), nodes: $nodes, run: $module::$step }),+];
            setups::$setup(&|forest| runner::run(forest, runner::TestTier::$tier, &steps));
        });
    )+};
}

journeys! {
    Default first_forest on local {
        commands::add_and_remove_a_user(1),
        commands::grow_to_three_nodes(1),
        private_port::client_without_a_login_is_admitted_only_while_its_network_is_listed(3),
        commands::repair_a_killed_node(3),
    }

    System team on production {
        team::agent_check_finds_nothing_to_change(3),
        team::nodes_are_known_by_their_hosts(3),
        balance::grow_and_rebalance(3),
        commands::shrink_by_the_busiest_node(4),
        commands::upgrade_the_agent(3),
        commands::upgrade_the_engine(3),
        commands::verify_and_repair_a_replica(3),
        accounts::restore_the_streams_of_two_accounts(3),
        commands::repair_a_killed_node(3),
        team::outdated_file_is_told_of_a_replacement(3),
        commands::apply_settings_and_another_node(3),
        team::stolen_machine_stays_out(4),
        team::second_operator_applies_from_an_empty_home(3),
        team::drill_on_a_new_computer(3),
        team::restore_after_the_loss_of_all_machines(3),
    }

    System nimsforest_in_the_cloud on cloud_nimsforest_with_two_devices {
        devices::phone_grows_the_forest_and_gets_a_login(1),
        deploy::deployments_lose_no_payment(3),
        releases::upgrade_to_the_second_release(3),
        webhooks::webhooks_become_tasks_before_and_after_a_failover(3),
        commands::tear_down(3),
    }

    System hand_made_forest on hand_made {
        hand_made::start_two_more_nodes(1),
        hand_made::restart_every_server(3),
        hand_made::upgrade_every_server(3),
        hand_made::start_all_nodes_after_a_crash(3),
        hand_made::forget_a_dead_node_and_start_another(3),
        hand_made::leave_with_the_single_replica(3),
    }

    Slow team_credentials on production {
        commands::add_and_remove_a_user(3),
        commands::set_a_variable_and_restart(3),
        commands::rotate_the_root_ca(3),
        commands::change_the_operators(3),
        team::second_operator_applies_from_an_empty_home(3),
        team::restore_after_the_loss_of_all_machines(3),
    }

    Slow two_devices_in_the_cloud on cloud_nimsforest_with_two_devices {
        devices::phone_grows_the_forest_and_gets_a_login(1),
        commands::promote_a_standby_node(3),
        devices::both_devices_restart_every_node(3),
    }

    Slow upgrade_of_nats_servers on previous_release {
        previous_release::apply_a_spec(3),
        previous_release::take_a_backup(3),
        previous_release::upgrade_under_traffic(3),
        previous_release::old_specs_plan_only_what_the_changelog_announces(3),
        previous_release::restart_every_node(3),
        previous_release::old_backup_restores(3),
        previous_release::old_credentials_work(3),
        previous_release::leaf_node_of_the_oldest_version_connects(3),
        previous_release::local_client_that_is_not_root_stays_refused(3),
    }

    Slow upgrade_of_nimsforest on previous_release_with_nimsforest {
        previous_release::apply_a_spec(3),
        previous_release::take_a_backup(3),
        previous_release::upgrade_under_traffic(3),
        previous_release::old_specs_plan_only_what_the_changelog_announces(3),
        previous_release::restart_every_node(3),
        previous_release::old_backup_restores(3),
        previous_release::parked_events_of_the_old_backup_finish(3),
        previous_release::old_credentials_work(3),
    }

    Slow local_commands on local {
        plans::shortcuts_plan_the_same_as_apply(3),
        plans::upgrade_asks_and_ends_at_the_leader(3),
        balance::restart_evens_out_only_the_stream_leaders(3),
        commands::back_up_and_restore_streams(3),
        commands::restore_over_the_mqtt_streams(3),
        commands::replace_a_running_node(3),
        commands::tell_leftover_consumers_from_data(3),
        commands::tear_down_and_plant_again(3),
        commands::repair_a_grow_that_timed_out(1),
    }

    Slow planned_stops on local {
        mqtt_sessions::upgrade_ends_only_clean_sessions(3),
        mqtt_sessions::stop_ends_only_clean_sessions(3),
        mqtt_sessions::shrink_ends_only_clean_sessions(3),
        mqtt_sessions::shrink_ends_only_clean_sessions(2),
        mqtt_sessions::upgrade_ends_only_clean_sessions(1),
    }

    Slow local_accounts on local_with_accounts {
        commands::stop_and_start(3),
        commands::repair_after_all_nodes_are_killed(3),
        commands::shrink_by_the_busiest_node(3),
        commands::shrink_by_the_busiest_node(2),
        commands::restore_over_the_mqtt_streams(1),
        commands::tear_down_and_restore(1),
    }

    Slow built_in_share_commands on built_in_share {
        commands::back_up_only_outside_the_forest(3),
        commands::repair_after_all_nodes_are_killed(3),
        commands::replace_a_running_node(3),
        commands::recreate_from_a_directory(3),
        commands::shrink_by_a_dead_node(3),
        commands::shrink_by_the_busiest_node(2),
        commands::tear_down_and_plant_again(1),
    }

    Slow nimsforest_commands on ssh_nimsforest {
        team::agent_check_finds_nothing_to_change(3),
        commands::change_the_sync_interval(3),
        commands::set_a_variable_and_restart(3),
        commands::upgrade_the_agent(3),
        adoption::upgrade_restarts_only_the_outdated_nimsforest(3),
        commands::upgrade_the_engine(3),
        commands::verify_and_repair_a_replica(3),
        commands::back_up_and_restore_streams(3),
        commands::repair_after_all_nodes_are_killed(3),
        balance::grow_and_rebalance(3),
    }

    Slow nimsforest_members on built_in_share_nimsforest {
        commands::promote_a_standby_node(3),
        commands::replace_a_running_node(3),
        commands::shrink_by_the_busiest_node(3),
        commands::shrink_by_the_busiest_node(2),
        plans::replace_plans_the_same_as_apply(1),
        commands::change_the_operators(1),
        commands::tear_down_and_plant_again(1),
    }

    Slow nimsforest_tunnel on captured_nimsforest {
        tunnel::machine_without_wireguard_or_behind_nat_is_refused(1),
        commands::grow_to_three_nodes(1),
        tunnel::nothing_leaks_through_a_failover_a_replacement_and_a_revocation(3),
        tunnel::routes_need_no_agent_and_never_leave_the_tunnel(2),
        tunnel::closed_port_keeps_a_forest_plain_until_it_is_opened(2),
    }

    Slow nimsforest_external_clients on ssh_nimsforest {
        external::revoke_restarts_no_ingress_server(3),
        commands::add_a_node(2),
        external::ingress_server_waits_for_the_queue(3),
        external::external_payments_outlast_restarts(3),
    }

    Slow private_network on built_in_share {
        private_port::applications_with_only_a_url_outlast_a_restart_and_a_death(3),
        private_port::client_without_a_login_is_refused_everywhere_else(3),
    }

    Slow nimsforest_private_network on ssh_nimsforest {
        private_port::applications_with_only_a_url_outlast_a_restart_and_a_death(3),
    }

    Slow nimsforest_protocols on ssh_nimsforest {
        external::every_protocol_passes_through_the_queue(1),
    }

    Slow nimsforest_recovery on ssh_nimsforest {
        deploy::killed_restore_keeps_nimsforest_stopped(3),
        deploy::backup_brings_the_application_back(3),
        power_loss::nimsforest_skips_no_task(3),
    }

    Slow cloud_nimsforest_recovery on cloud_nimsforest {
        deploy::teardown_keeps_nimsforest_for_a_restore(1),
    }

    Slow nimsforest_standbys on cloud_nimsforest {
        standbys::rolling_restarts_refuse_no_webhook(3),
        standbys::new_agents_refuse_no_webhook(3),
        standbys::new_nats_server_refuses_no_webhook_and_restarts_no_nimsforest(3),
        standbys::deaths_of_a_standby_lose_no_webhook(3),
    }

    Slow nimsforest_takeovers on ssh_nimsforest {
        takeovers::nodes_have_no_nats_server(3),
        takeovers::switchover_restarts_only_the_server_that_nimsforest_leaves(3),
        takeovers::deaths_of_the_active_node_cost_no_event_and_no_replica(3),
        takeovers::second_loss_keeps_the_waiting_events(3),
        takeovers::nimsforest_without_its_agent_never_works_beside_another(3),
        takeovers::first_user_brings_a_nats_server(3),
    }

    Slow nimsforest_queue on cloud_nimsforest {
        queue::kill_loses_no_event(1),
        commands::grow_to_three_nodes(1),
        queue::kill_loses_no_event(3),
        queue::undecodable_event_is_parked_until_it_is_discarded(3),
        queue::planned_stops_repeat_nothing_and_wait_for_no_backlog(3),
    }

    Slow nimsforest_copies on cloud_nimsforest {
        queue::copies_answer_several_chats_at_once_and_each_in_order(1),
        queue::kill_loses_no_event(1),
    }

    Slow nimsforest_copies_failures on cloud_nimsforest {
        failures::failed_work_of_eight_copies_is_kept_too(1),
    }

    Slow nimsforest_failures on cloud_nimsforest {
        failures::failed_work_is_kept_tried_again_and_shown(1),
    }

    Slow automatic_certificates on cloud_nimsforest_with_short_certificates {
        certificates::nodes_renew_three_times_without_morpheus(3),
        certificates::every_listener_gets_the_certificate_and_a_renewal_closes_no_connection(3),
        certificates::outage_of_the_ca_is_reported_and_resolves(3),
        certificates::agents_finish_once_a_foreign_zone_has_the_records(3),
    }

    Slow local_nimsforest_commands on local_nimsforest {
        commands::stop_and_start(1),
        power_loss::nimsforest_skips_no_task(1),
        deploy::backup_brings_the_application_back(1),
        deploy::start_fails_while_nimsforest_is_suspended(1),
        deploy::files_that_do_not_work_are_rolled_back(1),
        deploy::dry_run_names_typing_errors_and_shows_the_change(1),
        deploy::outdated_device_is_refused_and_a_third_one_rolls_back(1),
        deploy::replaced_token_reaches_the_alerts(1),
        standbys::new_standby_binary_reaches_the_witness(1),
        adoption::restart_in_an_upgrade_loses_no_data_unasked(1),
        mqtt_sessions::stop_ends_only_clean_sessions(1),
    }

    Slow killed_nimsforest_agent on local_nimsforest {
        power_loss::killed_agent_finishes_advancing(1),
    }

    Slow killed_nimsforest_commands on ssh_nimsforest {
        interrupted::killed_promotions(3),
        interrupted::second_device_resumes_an_upgrade(3),
        deploy::outdated_device_is_refused_and_a_third_one_rolls_back(3),
        deploy::second_device_ends_killed_deployments(3),
    }

    Slow killed_commands_on_data on local {
        interrupted::killed_changes_of_streams(3),
        interrupted::killed_changes_of_members(3),
    }

    Slow killed_commands_on_servers on local {
        interrupted::killed_stops_teardowns_and_plants(3),
        interrupted::killed_rolling_changes(3),
        interrupted::store_is_lost_after_a_killed_restart(3),
        interrupted::leaving_node_loses_its_store(3),
    }

    Slow killed_commands_on_the_built_in_share on built_in_share {
        interrupted::second_device_resumes_an_upgrade(3),
        interrupted::killed_changes_of_credentials(3),
        interrupted::killed_changes_of_the_host(3),
    }

    Slow killed_revocations on local {
        interrupted::killed_revocations(5),
    }

    Slow deaths_during_commands on local {
        deaths::restart_names_the_dead_peer(3),
        deaths::restore_names_the_dead_node(3),
        deaths::rebalance_names_the_dead_node(3),
        deaths::grow_names_the_dead_member(4),
    }

    Slow gates on local {
        gate::limits_below_what_exists_are_refused(3),
        gate::emptied_replica_stops_a_restart(3),
        gate::acknowledging_clears_a_failed_gate(3),
        gate::option_that_stops_a_stream_is_undone(3),
    }

    Slow reported_faults on local {
        faults::killed_restore_leaves_a_stream_closed(3),
        faults::client_deletes_the_mqtt_consumers(3),
        faults::consumer_stays_stuck_through_a_reload(3),
        faults::dead_node_loses_only_its_store(3),
        faults::frozen_leader_answers_late(3),
        faults::frozen_node_stops_getting_reads(3),
        faults::old_disk_snapshot_rolls_a_stream_back(3),
        power_loss::repair_corrects_a_consumer(3),
        faults::limit_stops_a_consumer_replica(3),
    }

    Slow streams_that_do_not_load on local {
        faults::limit_keeps_streams_from_loading(1),
    }

    Slow attacks_on_the_share on local {
        hostile_share::forgeries_change_nothing(3),
        hostile_share::replays_and_deletions_only_delay(3),
    }

    Slow ordinary_traffic on local {
        churn::applications_raise_no_alarm(3),
    }

    Slow busy_forest on local {
        balance::rebalance_sixty_busy_streams(3),
    }

    Slow thousand_streams on local {
        scale::declare_everything(3),
        commands::add_and_remove_a_user(3),
        commands::add_a_node(3),
        scale::restart_changes_nothing(4),
        scale::name_and_repair_the_streams_of_a_killed_node(4),
    }

    // The quorum stays lowered for minutes after a rescue, so each rescue needs a forest of its own.
    Slow rescue_with_accounts on local_with_accounts {
        rescue::rescue_keeps_the_survivors_data(3),
    }

    Slow rescue_of_the_built_in_share on built_in_share {
        rescue::rescue_moves_the_share(3),
    }

    Slow killed_rescue on local {
        rescue::killed_rescue_is_resumed(3),
    }

    Slow rescue_during_a_revocation on local {
        rescue::rescue_finishes_a_revocation(3),
    }

    Slow rescue_during_a_shrink on local {
        rescue::rescue_removes_a_node_that_has_stopped_to_leave(3),
    }

    Slow blocked_shrink on local {
        rescue::shrink_names_the_frozen_node_that_blocks_it(3),
    }

    Slow rescue_by_a_leaving_node on local {
        rescue::rescue_keeps_a_leaving_node_that_alone_survives(3),
    }

    Slow impossible_rescue on local {
        rescue::restarted_survivor_needs_a_restore(3),
    }
}
