# The tests behind each promise of docs/design/security.md, under the name that its table gives the promise.
# tests/tests/offline/docs.rs checks that both files have the same promises, and that every test here exists.

# A host on the network

Privacy:
  - claim: >-
      A default forest reveals no stream name, subject or address of another node on any port.
    tests:
      - default_forest_reveals_no_stream_name_subject_or_node_address_to_an_outside_host
      - reports_for_untrusted_callers_contain_no_address_of_any_node
  - claim: >-
      Untrusted callers of port 8223 see no version numbers, paths, process IDs or log lines.
    tests:
      - firewalled_monitoring_port_hides_details_and_versions_but_the_grow_command_still_gets_load_metrics
      - health_report_hides_paths_hosts_users_and_pids_from_untrusted_callers
      - health_report_hides_log_lines_and_peer_addresses_from_untrusted_callers
  - claim: >-
      A caller outside the forest gets full responses only with a view token of a pinned key. A node cannot use a
      token that it receives anywhere else.
    tests:
      - view_from_outside_depends_on_the_operator_key_and_the_admitted_networks
      - view_token_is_accepted_only_unaltered_from_a_pinned_key_at_its_node_and_within_a_day
  - claim: >-
      The page of `morpheus open` is served only on loopback, at a secret address.
    tests:
      - status_page_is_served_only_at_its_secret_address_and_once_through_the_browsers_link

Closed routes:
  - claim: >-
      Only members reach the route ports, and no server starts before its ports are filtered.
    tests:
      - firewall_drops_untrusted_hosts_and_allows_a_peer_once_it_registers
      - servers_may_start_only_while_the_managed_firewall_filters_their_ports
      - removed_nodes_lose_their_servers_and_storage_box_accounts_unless_they_are_protected
  - claim: >-
      A route between nats-servers needs a valid certificate for a member's route key. The server that dials also
      checks the address in it.
    tests:
      - server_needs_a_valid_certificate_for_a_listed_route_key_to_join
      - no_route_is_opened_to_a_server_with_an_unlisted_key_or_another_address_in_its_certificate
      - pin_list_has_the_nodes_own_key_even_without_members
  - claim: >-
      Routes between nats-servers are encrypted.
    tests:
      - root_rotation_fails_no_publish_closes_no_route_and_does_not_wait_for_a_node_that_is_off
  - claim: >-
      With the tunnel, NimsForest's routes are encrypted, and stop if it fails. A revoked node cannot open one,
      even without a firewall.
    tests:
      - journeys::nimsforest_tunnel
  - claim: >-
      NimsForest's routes stay on the network of each node's `address`.
    tests:
      - routes_stay_on_the_configured_network_across_switchovers
  - claim: >-
      Only members reach a built-in share, and no file outside it.
    tests:
      - share_serves_only_members_and_devices_follow_it_through_a_recovery_and_a_revocation
      - no_operation_reaches_a_file_beside_the_share
  - claim: >-
      A built-in share closes a connection at its first refusal.
    tests:
      - built_in_share_closes_a_connection_at_its_first_refusal

NimsForest:
  - claim: >-
      NimsForest's ports are closed to other hosts at every moment of its start.
    tests:
      - no_nimsforest_port_is_reachable_from_another_host_at_any_moment_of_a_start
      - random_port_of_a_node_that_admits_remote_clients_opens_only_once_nimsforest_is_operational
  - claim: >-
      `plant local` refuses NimsForest, which listens on all addresses, unless you accept that.
    tests:
      - plant_local_refuses_nimsforest_unless_its_exposure_is_accepted
  - claim: >-
      No webhook reaches NimsForest before it is operational. What it logs later neither changes a node's
      readiness nor causes a rollback, and is shown as a quotation.
    tests:
      - problems_of_a_running_nimsforest_are_warnings
      - lines_after_the_start_change_nothing
      - last_lines_of_an_operational_nimsforest_select_no_reason
      - quoted_line_can_neither_end_its_quotation_nor_suggest_a_command

Authentication:
  - claim: >-
      morpheus acts only on responses that a node's listed key or ssh has authenticated.
    tests:
      - agent_with_an_unlisted_key_is_not_believed_until_repair_has_asked_its_machine_over_ssh
      - forged_load_without_tls_makes_auto_grow_add_no_node
      - agent_that_responds_only_without_tls_is_never_believed
      - replace_forces_a_removal_only_on_authenticated_evidence
      - client_url_of_a_remote_node_comes_from_its_agent_and_never_from_the_monitoring_port
  - claim: >-
      A cloud server's SSH host key is verified from the first contact.
    tests:
      - first_ssh_contact_accepts_only_the_host_key_from_the_user_data
  - claim: >-
      morpheus sends the share's password only after it has verified the server's certificate.
    tests:
      - untrusted_webdav_tls_certificate_is_refused_before_the_password_is_sent

Floods:
  - claim: >-
      A connection flood on port 8223 stops neither the agent's responses nor its work.
    tests:
      - agent_responds_and_restarts_nats_server_in_bounded_memory_during_an_http_connection_flood
  - claim: >-
      A flood of a TLS port from one address does not affect another, and stalled connections are closed.
    tests:
      - flood_of_a_tls_port_does_not_affect_another_address
      - unfinished_tls_handshake_times_out
      - proxied_connection_times_out_only_when_idle_even_if_it_is_half_closed
  - claim: >-
      Idle or stalled connections from many addresses cut no request of a sender.
    tests:
      - idle_connections_from_many_addresses_cut_no_request_of_a_sender
      - idle_connections_from_many_addresses_are_evicted_before_older_requests
      - stalled_requests_from_many_addresses_are_evicted_before_new_handshakes

TLS ports:
  - claim: >-
      The firewall keeps other machines from bypassing a TLS port.
    tests:
      - firewall_opens_the_tls_port_of_an_application_and_closes_its_own_port
  - claim: >-
      A TLS port cannot lead to one of the forest's own ports, or to NimsForest's management API.
    tests:
      - application_port_needs_its_sources_and_a_port_that_nothing_else_uses
      - plan_refuses_a_tls_port_that_exposes_the_management_api_or_takes_a_port_of_nimsforest
      - tls_port_never_leads_to_a_server_or_a_management_api_that_the_node_has_moved

# An external client

Permissions:
  - claim: >-
      A client needs its key, and can use only the subjects in its lists and its own inbox.
    tests:
      - external_clients_need_their_key_and_are_limited_to_their_permissions
  - claim: >-
      A limited user can respond only to inboxes. The nats-server option `allow_responses` is never set.
    tests:
      - restricted_nats_user_can_reply_only_to_inboxes_allowed_by_the_respond_flag
      - responding_nats_user_gets_publish_permission_on_inboxes_instead_of_allow_responses
  - claim: >-
      A consumer in its own account gets its messages, and sees no other stream.
    tests:
      - untrusted_consumer_and_unused_default_account_are_confined
  - claim: >-
      A user never becomes unrestricted by accident.
    tests:
      - user_add_flag_changes_only_its_own_list_of_a_limited_user
      - nats_user_with_a_misspelled_publish_key_gets_no_permissions
  - claim: >-
      Permissions and the removal of a user also apply to MQTT clients and leaf nodes.
    tests:
      - mqtt_clients_and_leaf_nodes_work_within_their_permissions_without_an_engine_restart

Ingress server:
  - claim: >-
      The ingress server runs as a user that cannot read the store, with limits on connections and pending data.
    tests:
      - ingress_server_has_its_own_user_minimal_capabilities_and_limits

Log lines:
  - claim: >-
      A store error in a server's log causes a restart only if a probe confirms it, because clients can cause log
      lines.
    tests:
      - disk_error_in_the_log_of_a_healthy_engine_causes_a_warning_and_no_restart
      - message_counts_only_at_the_start_of_a_log_line
      - write_error_is_not_displaced_by_client_text_or_a_read_error

# A local user or a compromised server

Privileges:
  - claim: >-
      The servers run as their own user, without capabilities, except for that to open port 80 or 443 if a
      listener has it.
    tests:
      - nats_server_run_as_root_restarts_as_the_service_user_who_then_owns_its_store
  - claim: >-
      `systemd-analyze security` rates the agent's exposure at 3.0 or less.
    tests:
      - systemd_analyze_security_gives_the_agent_unit_a_low_exposure_score
  - claim: >-
      Root follows no link in a store, never blocks on a special file there, and limits what it reads.
    tests:
      - links_pipes_and_large_files_are_refused_and_never_count_as_missing
      - accounts_of_a_store_share_one_listing_budget
      - agent_accesses_the_engines_directories_only_through_engine_dir
      - chown_covers_the_whole_jetstream_store_but_not_link_targets_or_unrelated_files
  - claim: >-
      Only root and the agent's user can send commands to the agent. The servers do not inherit its socket.
    tests:
      - control_socket_refuses_another_user_even_if_its_mode_allows_the_connection
      - engine_does_not_inherit_the_control_socket_of_a_killed_daemon
  - claim: >-
      Only root reaches the cloud metadata service, which has the node's key and its password for the share.
    tests:
      - firewall_lets_only_root_reach_the_cloud_metadata_service
      - firewall_blocks_containers_from_the_cloud_metadata_service

Local logins:
  - claim: >-
      Only the admitted users reach the ports that have no password, and the ingress server's user never does.
    tests:
      - only_listed_local_users_reach_the_client_ports_and_the_ingress_user_never_does
      - unlisted_local_user_reaches_neither_nimsforests_client_ports_nor_a_route_port
  - claim: >-
      In a nats-server forest that was planted with only named accounts, a local user cannot fill the stores
      through the default account.
    tests:
      - untrusted_consumer_and_unused_default_account_are_confined
  - claim: >-
      A user added with `--system` cannot publish administrative requests, and does not open the server to
      anonymous clients.
    tests:
      - system_user_gets_reports_from_all_servers_and_may_not_administer_them
  - claim: >-
      A process that occupies a server's client port does not learn the system account's secret.
    tests:
      - process_that_occupies_the_client_port_receives_a_signature_and_no_secret

Files:
  - claim: >-
      Other users cannot write the programs' files, whatever the umask is. The agent refuses a state directory
      that they can write.
    tests:
      - written_files_have_safe_permissions_regardless_of_umask
      - cli_state_files_have_safe_permissions
      - directory_that_others_can_modify_is_rejected_with_a_remedy
  - claim: >-
      morpheus uses no configuration that another user can write, and none from the current directory.
    tests:
      - config_must_be_owned_by_the_user_or_root_and_not_writable_by_others
      - config_in_the_current_directory_cannot_leak_secrets

# A client of the share

Secrecy:
  - claim: >-
      The share holds no readable private key, password or variable.
    tests:
      - share_of_a_closed_forest_holds_no_private_key_password_or_variable
      - members_unseal_the_secrets_and_only_operators_the_root_key
      - sealed_part_cannot_be_unsealed_in_another_document

Forgery:
  - claim: >-
      Forged entries, tombstones and leave records admit no server and stop no engine. They are reported, and
      `doctor` advises nothing destructive.
    tests:
      - forged_entries_and_tombstones_are_ignored_reported_and_repaired
      - forged_deleted_or_replayed_cluster_record_is_replaced_with_the_known_one
      - thousands_of_unsigned_entries_are_reported_and_get_no_route
      - journeys::attacks_on_the_share
  - claim: >-
      Members, users, the root CA and variables take effect only if an operator has signed them.
    tests:
      - root_that_an_attacker_wrote_to_the_share_is_reported_and_never_takes_effect
      - node_with_a_damaged_key_starts_no_server_until_its_new_key_is_admitted
  - claim: >-
      A hand-made node never becomes part of a planted forest.
    tests:
      - hand_made_node_does_not_join_a_planted_forest_and_says_why
      - hand_made_node_rejects_a_closed_document_even_if_that_admits_it
  - claim: >-
      A planted node never becomes part of a hand-made forest.
    tests:
      - pinned_node_neither_creates_nor_joins_an_open_forest
      - pinned_node_rejects_an_open_document_even_if_it_pins_the_open_key
  - claim: >-
      The registry does not decide who is a member, and hides none of the provider's machines.
    tests:
      - forged_copy_in_the_registry_does_not_change_the_record
      - operator_keys_are_pinned_on_the_providers_machines_although_the_forest_record_is_forged

Replay:
  - claim: >-
      Deleting files, replaying old ones and holding locks only delay changes, and are reported.
    tests:
      - deleting_or_replaying_the_registry_takes_nothing_back
      - tombstone_that_is_replayed_after_a_rejoin_has_no_effect
      - at_most_one_node_of_a_closed_forest_may_bootstrap
      - journeys::attacks_on_the_share
  - claim: >-
      A node that has a signed document rejects an older one, and that of another forest.
    tests:
      - replayed_or_deleted_document_does_not_bring_back_a_removed_user
      - older_document_is_rejected_by_a_node_that_knows_a_newer_one_and_by_a_new_node
      - document_of_another_forest_or_of_an_earlier_forest_with_the_same_name_is_rejected
  - claim: >-
      The share cannot keep a newer document from a member that reaches another one.
    tests:
      - member_that_was_off_fetches_the_document_that_the_share_withholds_from_a_peer
  - claim: >-
      A change that has succeeded is stored by a majority, and no replay or partition takes it back.
    tests:
      - successful_changes_outlast_every_pair_of_partitions_with_a_replay_between_them
      - changes_on_a_host_that_is_cut_off_stay_when_another_device_moves_the_share
  - claim: >-
      An operator can always publish the next document, and signs nothing of the attacker's.
    tests:
      - operator_publishes_the_next_version_whatever_an_attacker_did_to_the_file_and_signs_none_of_it
      - recovery_signs_only_the_content_that_most_nodes_follow
      - record_from_before_a_recovery_is_not_resumed

Backups:
  - claim: >-
      A backup that no member has signed is never reused, verified or restored. A replaced file is never verified
      or restored, and is found and copied again within ten backups.
    tests:
      - forged_renamed_and_replayed_manifests_count_for_neither_the_schedule_nor_retention
      - snapshot_that_was_replaced_on_the_share_is_copied_again_and_never_verified_or_restored
  - claim: >-
      A forest is recreated only from a spec that an operator has signed.
    tests:
      - lost_forest_is_recreated_on_another_machine_only_from_a_spec_that_its_operator_signed

Machines:
  - claim: >-
      The share does not decide which binaries and files a node runs.
    tests:
      - binary_injected_into_the_registry_by_a_compromised_node_is_not_installed_on_other_nodes
      - files_and_engines_that_were_injected_into_the_registry_are_not_deployed_to_new_nodes
      - cloud_init_never_runs_a_downloaded_agent_with_a_wrong_sha256
  - claim: >-
      The registry does not decide where morpheus logs in. It forwards neither your SSH agent nor X11.
    tests:
      - ssh_uses_the_ip_from_the_cloud_api_not_the_registry_and_disables_agent_and_x11_forwarding
      - users_ssh_config_cannot_enable_agent_x11_or_tunnel_forwarding_to_a_node
  - claim: >-
      The registry alone cannot get a running cloud server deleted.
    tests:
      - forged_node_removal_in_the_registry_does_not_get_the_cloud_server_deleted
      - repair_keeps_a_cloud_server_missing_from_the_registry_even_if_its_agent_is_down
  - claim: >-
      Links, special files and huge files on the share neither block the agent nor redirect it.
    tests:
      - safe_file_open_rejects_symlinks_and_directory_escapes_in_any_path_component
      - special_or_oversized_file_in_place_of_the_registry_is_reported

# Root on a node

Out of reach:
  - claim: >-
      A node cannot read the key of the root CA, and cannot alter the secrets that it gives to `auth operator
      recover`.
    tests:
      - members_unseal_the_secrets_and_only_operators_the_root_key
      - secrets_from_a_node_are_accepted_only_as_they_were_signed
  - claim: >-
      Only operators can decrypt a backup. A restore gives a node the keys of the selected snapshots and no other.
    tests:
      - every_operator_and_nobody_else_can_decrypt
      - snapshot_key_is_not_released_for_another_forest_or_stream
      - range_key_is_not_released_for_other_sequences_or_as_the_key_of_a_snapshot
      - ssh_forest_is_backed_up_through_ssh_and_recreated_on_another_machine_without_the_operator_key
  - claim: >-
      During `backup create --to`, a node can write only the files of the new backup.
    tests:
      - backup_writes_only_its_own_files_and_its_cleanup_follows_no_link
  - claim: >-
      The signing key alone installs no ssh key. A key that the Hetzner project lacks comes only from the
      operator's computer or from the applied file.
    tests:
      - ssh_key_that_only_the_signed_document_has_reaches_no_server
      - servers_follow_the_ssh_keys_of_the_spec

Revocation:
  - claim: >-
      `auth revoke` closes the node's routes whatever the share holds, restarts no other server, and loses no
      acknowledged message of a three-replica stream.
    tests:
      - revoke_closes_the_routes_while_the_share_is_locked_and_replayed_and_restarts_no_other_server
      - delivered_revocation_closes_routes_without_the_share_or_a_quorum_while_a_restart_is_pending
      - revoke_locks_the_active_nimsforest_node_out_with_the_firewall
  - claim: >-
      A revoked node can read no later secret, its statements lapse, and its key is never admitted again.
    tests:
      - revoked_node_loses_the_secrets_and_rejects_the_document_that_admitted_it
      - statements_of_a_retired_or_revoked_node_lapse_without_an_alarm
      - key_of_another_member_or_of_a_revoked_node_is_not_admitted
  - claim: >-
      Peers give a removed key the document that removed it, and none later. They keep those of the last 100
      removals.
    tests:
      - peers_give_a_removed_key_the_document_that_removed_it_and_none_later
      - removal_without_a_wipe_recommends_a_rotation_and_hides_later_documents
  - claim: >-
      No later document takes a revocation back, and an outdated device seals no new secret to a revoked minority.
    tests:
      - document_from_a_private_copy_of_the_share_does_not_bring_back_a_revoked_node
      - share_serves_only_members_and_devices_follow_it_through_a_recovery_and_a_revocation
  - claim: >-
      A member that was off during a revocation applies it when it returns.
    tests:
      - member_that_was_off_during_a_join_a_revocation_a_root_rotation_and_its_certificates_expiry_catches_up
  - claim: >-
      `auth revoke` ends the node's access to the share where the provider can, and works while the node still has
      that access.
    tests:
      - revoke_deletes_the_share_account_and_the_cloud_server_although_the_forest_record_is_forged
      - revoke_removes_a_node_that_still_runs_and_reaches_the_share_and_offers_to_rotate_the_root
  - claim: >-
      `/health` warns about a lasting route to a server that is no member.
    tests:
      - health_check_reports_a_route_to_a_non_member_until_it_closes
      - route_is_foreign_unless_its_name_and_address_belong_to_a_member

Aftermath:
  - claim: >-
      In an ssh forest, a machine with the destination or the host key of a revoked node becomes a node only with
      `--accept-revoked-machine`, also after the forest is recreated from a backup.
    tests:
      - journeys::team
      - revocation_covers_dropped_secrets_and_a_former_machine_even_in_a_recreated_forest
  - claim: >-
      `auth revoke` also lists the secrets that the node once had and the forest no longer has.
    tests:
      - revocation_covers_dropped_secrets_and_a_former_machine_even_in_a_recreated_forest
  - claim: >-
      If a node is removed without being wiped, the plan and `doctor` recommend a rotation of the root CA.
    tests:
      - removal_without_a_wipe_recommends_a_rotation_and_hides_later_documents
  - claim: >-
      A backup of a revoked node is never reused, and is restored only with `--accept-revoked`.
    tests:
      - backup_of_a_revoked_node_is_not_reused_and_needs_consent_even_after_a_teardown
  - claim: >-
      `auth revoke` lists what the node could have seen, and the commands that it prints replace those secrets.
    tests:
      - revoking_a_former_member_lists_commands_that_replace_the_root_and_the_mqtt_password

Operators:
  - claim: >-
      A device accepts a new operator from its spec file or from most of the members that it knows, and never from
      the share or a minority.
    tests:
      - share_and_a_minority_cannot_introduce_an_operator_even_if_no_other_member_responds
      - founder_that_a_new_operator_has_revoked_cannot_become_a_majority_by_replaying_its_first_document
      - forgery_on_the_share_cannot_borrow_the_confirmation_of_a_genuine_document
      - new_operator_of_a_cloud_forest_needs_a_majority_of_the_members_or_the_spec
  - claim: >-
      The document that introduces that operator must be newer than the device's, and keep its revocations and
      former operators.
    tests:
      - members_cannot_make_a_laptop_forget_a_former_operator_or_accept_an_older_document
      - document_of_a_new_operator_that_lacks_a_revocation_is_a_fork_which_a_repair_merges
      - signer_that_a_spec_lists_is_accepted_only_with_all_that_the_machine_knows
  - claim: >-
      Operator keys can be removed, and root access to the nodes replaces a lost one. A silent node never counts
      as having accepted that.
    tests:
      - operator_keys_can_be_added_and_removed_and_root_access_replaces_a_lost_one
      - node_confirms_a_document_only_by_reporting_it_or_a_successor

Terminal:
  - claim: >-
      The commands of morpheus and forest-agent escape control characters in text from nodes, logs and servers.
    tests:
      - node_output_is_sanitized_for_the_terminal_and_preserved_in_json
      - agent_status_prints_no_control_characters_from_the_health_report

# The author of a spec

Dry run:
  - claim: >-
      Before the confirmation, `apply` runs no file that the spec names. The plan says what was not checked, and
      those checks precede the first change.
    tests:
      - spec_runs_no_program_and_sends_no_variable_before_its_plan_is_confirmed
  - claim: >-
      Until then, no node contacts the spec's bucket, and no server reads new options that refer to variables.
    tests:
      - spec_runs_no_program_and_sends_no_variable_before_its_plan_is_confirmed

Credentials:
  - claim: >-
      A spec cannot upload morpheus's own credentials, or the operator's `AWS_*` credentials.
    tests:
      - credentials_from_every_source_are_refused_inside_a_value_and_never_shown
      - spec_cannot_upload_the_operators_credentials_for_buckets
  - claim: >-
      An ssh destination can contain neither an option nor a shell command.
    tests:
      - spec_rejects_an_invalid_or_repeated_machine

# Secrets

Redaction:
  - claim: >-
      Passwords, tokens and variables do not appear in the programs' output or errors.
    tests:
      - cloud_cluster_is_created_grown_and_torn_down_without_leaking_secrets
      - env_variable_passed_to_the_cli_reaches_the_nats_server_and_its_value_does_not_leak
      - config_errors_name_the_key_line_and_column_but_never_a_secret
      - config_set_reads_a_secret_from_stdin_and_never_prints_it
  - claim: >-
      `morpheus logs`, support bundles and the agent's own log redact the forest's secrets, every password in a
      URL and the random part of a webhook's path.
    tests:
      - doctor_command_reports_the_root_cause_and_redacts_secrets_in_the_support_bundle
      - commands_read_logs_only_through_the_function_that_redacts_them
      - log_redaction_masks_passwords_in_urls_and_leaves_other_text_unchanged

Removed logins:
  - claim: >-
      `apply` refuses a user's recently replaced or removed password.
    tests:
      - users_log_in_with_passwords_and_their_own_keys
      - last_retired_passwords_of_each_user_are_kept_and_sealed
  - claim: >-
      `apply` never brings back a removed ssh key or NKey by itself. Neither does a restore on a computer that has
      seen the removal.
    tests:
      - restore_leaves_out_removed_users_and_asks_about_those_that_the_file_lacks
      - servers_follow_the_ssh_keys_of_the_spec
      - users_log_in_with_passwords_and_their_own_keys

Removed machines:
  - claim: >-
      `shrink` and `teardown` delete the forest's credentials from a machine that they can reach.
    tests:
      - machines_keep_their_data_but_no_credentials_after_shrink_and_teardown
  - claim: >-
      Removing a cloud node deletes its account for the share.
    tests:
      - removed_nodes_lose_their_servers_and_storage_box_accounts_unless_they_are_protected
