//! The layers of each crate.

pub(crate) const CRATES: &[Crate] = &[DATA, SEARCH, NODE, FRONT, SERVER];

/// Its unit tests drive the lower layers through a `Partition`.
const DATA: Crate = Crate {
    name: "data",
    layers: &[
        Layer::new(
            "base",
            "account arguments case containers containment disk events extended float glob integer key_log limits scanner sort",
        ),
        // A command points to its row, the row to its handlers, and a handler takes commands and the store.
        Layer::new("state machine", "command commands convergent entry store table values").with_cycles_of(7),
        Layer::new("partition", "partition"),
        Layer::new(
            "services",
            "acl backup blocking demand describe indexing once quarantine rdb script topic transaction usage",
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

pub(crate) const NODE: Crate = Crate {
    name: "node",
    layers: &[
        Layer::new(
            "base",
            "api budgets capacity catalog completion cursors env errors ids input inquiry interpreters jobs large_frames memory notices outbox overlay pacing peers plant progress queries roster scheduler sorted table timers tracking units wire wording",
        ),
        Layer::new("replica", "replica"),
        Layer::new("groups", "groups"),
        Layer::new("router", "data_plane router").with_cycles_of(2),
        Layer::new("services", "services"),
        Layer::new("features", "acl backup controller feed pubsub search session transaction")
            .with_cycles_of(8),
        Layer::new("node", "compat health internal node recovery tests").with_cycles_of(6),
    ],
    includes_tests: true,
};

const FRONT: Crate = Crate {
    name: "front",
    layers: &[
        Layer::new("base", "disk platform regions statistics text traffic users"),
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
        Layer::new("base", "error identity options platform shutdown testing wire"),
        Layer::new("resources", "client disk etcd http io_threads join peer settings tls"),
        Layer::new("runtime", "internal offline runtime"),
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
    const fn new(name: &'static str, modules: &'static str) -> Layer {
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
