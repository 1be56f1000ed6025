//! The layers of each crate.

pub(crate) const CRATES: &[Crate] =
    &[DATA, SEARCH, SUPPORT, SHARED, REPLICA, ROUTER, CONTROLLER, FEATURES, NODE, FRONT, SERVER];

/// The name of the layers that reach the state below them only through `Services`.
pub(crate) const FEATURE_LAYER: &str = "features";

/// Its unit tests drive the lower layers through a `Partition`.
const DATA: Crate = Crate {
    name: "data",
    layers: &[
        Layer::new(
            "base",
            "account arguments case containers containment disk events extended float glob integer interruption key_log limits prefetch scanner sort",
        ),
        // A command points to its row, the row to its handlers, and a handler takes commands and the store.
        Layer::new("state machine", "command commands convergent entry store table values").with_cycles_of(7),
        Layer::new("partition", "partition"),
        Layer::new(
            "services",
            "acl backup blocking demand describe indexing once quarantine rdb script summary topic transaction usage",
        ),
        Layer::new("exports", "internal"),
    ],
    includes_tests: false,
};

const SEARCH: Crate = Crate {
    name: "search",
    layers: &[
        Layer::new("base", "account chinese expression format rows shape source text vector words"),
        Layer::new("index", "access alteration definition index index_filter reader"),
        Layer::new("queries", "aggregate content highlight hits hybrid info query request tag_values"),
        Layer::new("partitions", "gather page part"),
    ],
    includes_tests: true,
};

const SUPPORT: Crate = Crate {
    name: "support",
    layers: &[Layer::new("base", "blob input plant repr sorted table units wording")],
    includes_tests: true,
};

const SHARED: Crate = Crate {
    name: "shared",
    layers: &[Layer::new(
        "base",
        "api env errors ids interpreters jobs peers queries resources timers transport wire",
    )],
    includes_tests: true,
};

pub(crate) const REPLICA: Crate = Crate {
    name: "replica",
    layers: &[
        // A replica owns its components, and they work on its core.
        Layer::new(
            "replica",
            "changes checkpoints executor health maintenance memory protocols replica requests scripts searches",
        )
        .with_cycles_of(11),
        Layer::new("groups", "groups"),
    ],
    includes_tests: true,
};

pub(crate) const ROUTER: Crate = Crate {
    name: "router",
    layers: &[
        Layer::new("router", "connection fan_out inbound queries reporters router stream").with_cycles_of(5),
        Layer::new("data plane", "data_plane"),
        Layer::new("services", "replica services"),
    ],
    includes_tests: true,
};

const CONTROLLER: Crate = Crate {
    name: "controller",
    layers: &[Layer::new(
        FEATURE_LAYER,
        "commands controller forecast groups leader leases membership message placement relocation reports stops uplink",
    )
    .with_cycles_of(10)],
    includes_tests: true,
};

const FEATURES: Crate = Crate {
    name: "features",
    layers: &[Layer::new(FEATURE_LAYER, "acl backup command feed pubsub search session transaction")
        .with_cycles_of(2)],
    includes_tests: true,
};

const NODE: Crate = Crate {
    name: "node",
    layers: &[
        Layer::new("base", "event scheduler"),
        Layer::new("node", "backup compat health internal node recovery tests").with_cycles_of(6),
    ],
    includes_tests: true,
};

const FRONT: Crate = Crate {
    name: "front",
    layers: &[
        Layer::new("base", "address disk platform regions statistics text traffic users"),
        Layer::new("connections", "connection host setup"),
        Layer::new("components", "access cores handover health intake profile sentinel"),
        Layer::new("commands", "commands figures monitoring"),
        Layer::new("dispatch", "dispatch"),
    ],
    includes_tests: true,
};

const SERVER: Crate = Crate {
    name: "server",
    layers: &[
        Layer::new(
            "base",
            "error identity options platform service shutdown stand_in testing unix_socket wire",
        ),
        Layer::new("resources", "client disk etcd http io_threads join peer settings tls"),
        Layer::new("runtime", "dispatcher internal offline runtime"),
    ],
    includes_tests: true,
};

pub(crate) struct Crate {
    /// Its directory in `crates`.
    pub(crate) name: &'static str,
    /// Its layers, lowest first.
    pub(crate) layers: &'static [Layer],
    /// Whether the rules also apply within modules that are named `tests`.
    pub(crate) includes_tests: bool,
}

pub(crate) struct Layer {
    pub(crate) name: &'static str,
    /// Its top-level modules, with spaces between them.
    pub(crate) modules: &'static str,
    /// The most modules that may depend on each other, directly or indirectly.
    pub(crate) cycle_max: usize,
}

impl Layer {
    /// A layer without cycles.
    pub(crate) const fn new(name: &'static str, modules: &'static str) -> Layer {
        Layer { name, modules, cycle_max: 1 }
    }

    const fn with_cycles_of(self, cycle_max: usize) -> Layer {
        Layer { cycle_max, ..self }
    }
}

impl Crate {
    /// The height and name of a top-level module's layer.
    pub(crate) fn layer_of(&self, module: &str) -> Option<(usize, &'static str)> {
        let has_module = |layer: &Layer| layer.modules.split(' ').any(|each| each == module);
        let height = self.layers.iter().position(has_module)?;
        Some((height, self.layers[height].name))
    }
}
