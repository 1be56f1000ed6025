"""The tests that cannot apply to a topology of `topologies.py`.

Each row has the topology, the reason, and patterns for the tests' ids, in which `*` stands for any text.
"""

EXCEPTIONS = [
    (
        "cores",
        "It expects one node for each host: in ids, in CLUSTER, in a count or in a metric, which has the label `core`.",
        """
        test_acl.py::test_a_new_node_serves_no_data_before_it_knows_the_users
        test_acl.py::test_a_transaction_that_spans_the_join_applies_nothing
        test_admin_commands.py::test_client_commands_cover_the_cluster_by_a_setting
        test_admin_commands.py::test_saves_and_waitaof_with_every_replication_and_a_node_down
        test_cluster_commands.py::test_nodes_are_described
        test_cluster_commands.py::test_replies_equal_those_of_a_redis_cluster
        test_once.py::test_tokens_survive_a_split_a_move_and_a_restart
        test_server_commands.py::test_statistics_count_what_happened
        test_topics.py::test_topics_are_created_listed_and_dropped
        test_tracking.py::test_the_table_is_bounded_and_reported
        """,
    ),
    (
        "cores",
        "With `local_scans`, each core lists what it leads, so a client must ask at the cores' own ports.",
        "test_cluster_commands.py::test_slots_are_counted_over_pages_and_partitions*True*",
    ),
    (
        "cores",
        "It expects a push before the reply to the next PING, but one from another core can come just after it.",
        """
        test_tracking.py::test_replies_and_messages_are_the_controls*broken?redirect*
        test_tracking.py::test_replies_and_messages_are_the_controls*flush*
        """,
    ),
    (
        "gateway",
        "It reads a figure or a log of the node that holds the data, and a gateway reports only its own.",
        """
        test_admin_commands.py::test_memory_stats_counts_no_keys_of_topics
        test_admin_commands.py::test_large_requests_and_replies_are_logged
        test_admin_commands.py::test_saves_and_waitaof_with_every_replication_and_a_node_down
        test_connections.py::test_memory_returns_to_the_system
        test_field_expiry.py::test_an_idle_node_removes_announces_and_counts_expired_fields
        test_gossip_types.py::test_a_cache_stays_at_its_limit_and_keeps_its_hot_keys
        test_scripting.py::test_monitor_and_statistics_show_a_scripts_commands
        test_server_commands.py::test_statistics_count_what_happened
        test_transactions.py::test_a_transaction_in_doubt_is_listed_and_then_resolved
        test_waiters.py::test_a_job_costs_the_same_among_few_and_many_idle_workers
        """,
    ),
    (
        "gateway",
        "It limits the data with CONFIG SET maxmemory, which changes only the gateway.",
        """
        test_documents.py::test_indexes_count_against_memory
        test_scripting.py::test_a_pause_and_a_lack_of_memory_spare_scripts_that_do_not_write
        test_server_commands.py::test_config_set
        """,
    ),
    (
        "gateway",
        "It expects CLUSTER to describe the members, and a gateway names itself as the primary of all slots.",
        """
        test_cluster_commands.py::test_nodes_are_described
        test_cluster_commands.py::test_replies_equal_those_of_a_redis_cluster
        test_cluster_commands.py::test_slots_are_counted_over_pages_and_partitions*True*
        """,
    ),
    (
        "gateway",
        "It stops or starts a member. A gateway has no data to save, and serves only once it has joined again.",
        """
        test_acl.py::test_a_new_node_serves_no_data_before_it_knows_the_users
        test_acl.py::test_a_transaction_that_spans_the_join_applies_nothing
        test_acl.py::test_users_hold_after_a_restart_without_quorum
        test_admin_commands.py::test_shutdown_stops_one_node_cleanly
        test_connections.py::test_a_rolling_restart_applies_no_command_twice*
        test_connections.py::test_stopping_answers_what_ran_and_releases_blocked_clients*
        """,
    ),
    (
        "gateway",
        "It needs a PUBLISH that waits until the subscriber's node counts as down, and none waits for a gateway.",
        "test_topics.py::test_a_subscriber_that_would_miss_messages_is_disconnected",
    ),
    (
        "gateway",
        "It needs TLS, and the gateways of this topology have no certificates.",
        "test_abandoned_commands.py::test_they_are_dropped_whatever_they_wait_for*tls*",
    ),
]
