//! The table that divides the long run. When a part grows past its time, raise its subject's number of parts.

use super::parts::Subject;

/// Of the parts that have never passed, those of earlier subjects run first.
pub(super) static SUBJECTS: &[Subject] = &[
    Subject {
        name: "requests",
        about: "the latest release's short end-to-end tests, on the new binary",
        parts: 2,
        units: "requests/short/",
        paths: "crates/data/src crates/front/src crates/server/src crates/cli/src crates/migrate/src \
                crates/support/src crates/catalog/src crates/shared/src crates/replica/src crates/router/src \
                crates/controller/src crates/features/src crates/node/src \
                crates/search/src crates/xtask/released-requests.txt",
    },
    Subject {
        name: "swarm",
        about: "fresh seeds of the scenario that mixes all features",
        parts: 5,
        units: "seeds/swarm/",
        paths: "crates/data/src crates/front/src crates/storage/src crates/lab/src \
                crates/support/src crates/catalog/src crates/shared/src crates/replica/src crates/router/src \
                crates/controller/src crates/features/src crates/node/src",
    },
    Subject {
        name: "upgrades",
        about: "rolling upgrades from each release, and mixed clusters",
        parts: 2,
        units: "e2e/test_upgrade.py e2e/test_search_upgrade.py",
        paths: "crates/catalog/src/version.rs crates/node/src/compat.rs crates/shared/src/wire crates/storage/src/folder.rs \
                crates/server/src/peer crates/xtask/src/release.rs",
    },
    Subject {
        name: "api",
        about: "the public Rust API against each release",
        parts: 2,
        units: "api/",
        paths: "crates/xtask/api/ crates/xtask/src/release.rs",
    },
    Subject {
        name: "builds",
        about: "each feature alone, HTML documentation, crate packages and installation",
        parts: 1,
        units: "alone docs peers clippy/ install/package install/serve",
        paths: "Cargo.toml Cargo.lock benches/peers crates/blocking crates/workspace-hack tests/install",
    },
    Subject {
        name: "rust-tests",
        about: "the Rust tests at their full size, with a fresh seed",
        parts: 1,
        units: "properties/",
        paths: "crates/node/src/tests crates/data/tests",
    },
    Subject {
        name: "libraries",
        about: "fresh seeds of each pattern alone",
        parts: 2,
        units: "seeds/",
        paths: "crates/protocol crates/log crates/coordination crates/replication crates/ordering crates/crdt \
                crates/partitioning crates/recovery crates/simulator",
    },
    Subject {
        name: "scenarios",
        about: "fresh seeds of the whole-node scenarios that each explore one feature",
        parts: 8,
        units: "seeds/node/ seeds/cluster/ seeds/transactions/ seeds/topics/ seeds/caching/ seeds/feeds/ \
                seeds/partial-partitions/ seeds/regions/ seeds/beyond/",
        paths: "crates/features/src/transaction crates/features/src/pubsub crates/features/src/feed \
                crates/shared/src/peers/overlay.rs crates/lab/src/cluster crates/lab/src/node",
    },
    Subject {
        name: "chaos",
        about: "kills, pauses, partitions, slow disks and slow nodes, on real processes",
        parts: 6,
        units: "e2e/test_chaos e2e/test_faults e2e/test_partial_partitions e2e/test_slow_ e2e/test_self_repair \
                e2e/test_nine_nodes e2e/test_silent_cluster e2e/test_handover e2e/test_resends",
        paths: "crates/coordination/src crates/replication/src crates/shared/src/peers crates/router/src",
    },
    Subject {
        name: "backups",
        about: "backups, restores and recovery at scale",
        parts: 3,
        units: "e2e/test_backup e2e/test_recover e2e/test_tool_completeness",
        paths: "crates/backup crates/migrate/src/backup crates/features/src/backup crates/node/src/backup \
                crates/data/src/backup",
    },
    Subject {
        name: "migration",
        about: "imports, exports and followers at scale",
        parts: 4,
        units: "e2e/test_follow e2e/test_export e2e/test_import e2e/test_migration e2e/test_replication e2e/test_rdb",
        paths: "crates/migrate/src/import crates/migrate/src/export crates/migrate/src/compare crates/data/src/rdb",
    },
    Subject {
        name: "capacity",
        about: "memory limits, disk keyspaces, large values and long commands",
        parts: 8,
        units: "e2e/test_memory e2e/test_disk_ e2e/test_backlog e2e/test_large_ e2e/test_long_commands \
                e2e/test_eviction e2e/test_restart e2e/test_stored_once",
        paths: "crates/shared/src/resources/memory crates/shared/src/jobs crates/data/src/disk crates/data/src/store/spill",
    },
    Subject {
        name: "account",
        about: "every command within the memory figure, alone and sixteen at once",
        parts: 2,
        units: "e2e/test_account e2e/test_request_memory",
        paths: "crates/data/src/account crates/shared/src/jobs tests/e2e/account_cases.py",
    },
    Subject {
        name: "topology",
        about: "cores, gateways, regions, Sentinel, etcd and changes of keyspaces",
        parts: 5,
        units: "e2e/test_cores e2e/test_shared_hosts e2e/test_gateways e2e/test_region e2e/test_sentinel e2e/test_etcd \
                e2e/test_change_ e2e/test_operations e2e/test_join",
        paths: "crates/controller/src crates/front/src/cores crates/front/src/sentinel crates/etcd",
    },
    Subject {
        name: "clients",
        about: "the short tests that concern clients, on hosts with two cores and through gateways",
        parts: 1,
        units: "e2e/clients/",
        paths: "crates/front/src crates/cli/src/cmd/serve tests/e2e/topolog",
    },
    Subject {
        name: "incidents",
        about: "a rehearsal of each condition, what each user sees of it, and commands through a forwarded port",
        parts: 2,
        units: "e2e/test_incidents_ e2e/test_viewers e2e/test_forwarded_port",
        paths: "crates/node/src/health crates/front/src/health crates/cli/src/cmd/runbook crates/cli/src/probe \
                tests/e2e/rehearsal.py",
    },
    Subject {
        name: "healthy-hour",
        about: "an hour of load, restarts and changes without a critical condition; it leaves the machine nearly idle",
        parts: 1,
        units: "e2e/test_healthy_hour",
        paths: "crates/node/src/health/settling.rs",
    },
    Subject {
        name: "search",
        about: "documents, indexes and vectors at scale",
        parts: 1,
        units: "e2e/test_search_ e2e/test_index_ e2e/test_document e2e/test_vectors e2e/test_query_limits",
        paths: "crates/search crates/features/src/search",
    },
    Subject {
        name: "deployment",
        about: "the chart, Kubernetes, packages, the site and the manual's procedures",
        parts: 1,
        units: "e2e/test_deploy e2e/test_kubernetes e2e/test_packages e2e/test_site e2e/test_procedures",
        paths: "deploy book.toml docs/preprocessor.py crates/xtask/src/dist",
    },
    Subject {
        name: "applications",
        about: "real applications, the examples, the console and the benchmarks",
        parts: 3,
        units: "e2e/test_apps e2e/test_redis_fixtures e2e/test_examples e2e/test_console e2e/test_figures e2e/test_lab",
        paths: "tests/apps tests/redis_fixtures examples crates/console benches/figure",
    },
    Subject {
        name: "features",
        about: "all other long end-to-end tests",
        parts: 4,
        units: "e2e/",
        paths: "",
    },
    Subject {
        name: "release-build",
        about: "the short end-to-end tests, on a build without injected bugs",
        parts: 1,
        units: "e2e/release-build/",
        paths: "",
    },
    Subject {
        name: "io-threads",
        about: "the short end-to-end tests, with I/O threads",
        parts: 1,
        units: "e2e/io-threads/",
        paths: "crates/server/src/io_threads crates/server/src/client",
    },
    Subject {
        name: "fuzz",
        about: "commands, queries and decoders under libFuzzer",
        parts: 1,
        units: "fuzz/",
        paths: "fuzz crates/resp/src crates/data/src/commands crates/data/src/rdb crates/search/src/query",
    },
    Subject {
        name: "plants",
        about: "each injected bug is caught from a fresh seed, and refutes its claim",
        parts: 12,
        units: "plants/ claims/",
        paths: "crates/checker crates/support/src/plant.rs crates/lab/src/exemptions.rs",
    },
    Subject {
        name: "branches",
        about: "the share of the server's branches that `swarm` reaches has not fallen",
        parts: 1,
        units: "branches",
        paths: "crates/lab/src/cluster/swarm crates/xtask/src/instrument crates/xtask/branches.json",
    },
    Subject {
        name: "determinism",
        about: "fresh seeds leave the same traces in the optimized and the unoptimized build",
        parts: 3,
        units: "determinism/",
        paths: "crates/simulator",
    },
    Subject {
        name: "released-long",
        about: "the latest release's long end-to-end tests, on the new binary",
        parts: 24,
        units: "requests/long/",
        paths: "",
    },
    Subject {
        name: "training",
        about: "the instrumented build and its training, for the packages",
        parts: 1,
        units: "install/training",
        paths: "benches/training.py benches/traffic.py benches/workload crates/xtask/src/dist/pgo.rs",
    },
    Subject {
        name: "packages",
        about: "the packages of a release, built from that training",
        parts: 1,
        units: "install/dist",
        paths: "crates/xtask/src/dist/pgo.rs",
    },
    Subject {
        name: "package-speed",
        about: "the packages' binary beside a plain build, on each family of commands",
        parts: 1,
        units: "install/speed",
        paths: "benches/builds.py benches/workload crates/xtask/src/dist/pgo.rs",
    },
    Subject {
        name: "arm",
        about: "an ARM64 node beside native ones, under qemu",
        parts: 1,
        units: "platforms/arm",
        paths: "crates/server/src/platform tests/e2e/test_arm.py",
    },
    Subject {
        name: "macos",
        about: "the workspace compiles for macOS",
        parts: 1,
        units: "platforms/macos",
        paths: "crates/server/src/platform crates/front/src/platform.rs",
    },
];
