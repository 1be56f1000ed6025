//! The options of a vector field in `FT.CREATE`.

use std::collections::BTreeMap;

use keypact_data::internal::handlers::*;

use super::{DIMENSIONS_MAX, Element, Metric, Space};
use crate::words::{Fallible, count, counted, lookup, real};

const ELEMENTS: &[(&str, Element)] = &[
    ("FLOAT32", Element::Float32),
    ("FLOAT64", Element::Float64),
    ("FLOAT16", Element::Float16),
    ("BFLOAT16", Element::BFloat16),
    ("INT8", Element::Int8),
    ("UINT8", Element::UInt8),
];
const METRICS: &[(&str, Metric)] =
    &[("L2", Metric::SquaredEuclidean), ("IP", Metric::InnerProduct), ("COSINE", Metric::Cosine)];

/// The values that an option can have.
#[derive(Clone, Copy)]
pub(crate) enum Domain {
    IntegerFrom(i64),
    /// Both ends are included.
    Real(f64, f64),
    Words(&'static [&'static str]),
}

impl Domain {
    pub(crate) fn contains(self, value: &[u8]) -> bool {
        match self {
            Domain::IntegerFrom(least) => {
                real(value).is_ok_and(|number| number >= least as f64 && number.fract() == 0.0)
            }
            Domain::Real(low, high) => real(value).is_ok_and(|number| (low..=high).contains(&number)),
            Domain::Words(words) => words.iter().any(|word| is(value, word)),
        }
    }
}

const FLAT_AND_HNSW: &[(&str, Domain)] = &[
    ("INITIAL_CAP", Domain::IntegerFrom(0)),
    ("BLOCK_SIZE", Domain::IntegerFrom(1)),
    ("M", Domain::IntegerFrom(1)),
    ("EF_CONSTRUCTION", Domain::IntegerFrom(1)),
    ("EF_RUNTIME", Domain::IntegerFrom(1)),
    ("EPSILON", Domain::Real(0.0, f64::INFINITY)),
    ("RERANK", Domain::Words(&["TRUE"])),
];
const VAMANA: &[(&str, Domain)] = &[
    ("GRAPH_MAX_DEGREE", Domain::IntegerFrom(1)),
    ("CONSTRUCTION_WINDOW_SIZE", Domain::IntegerFrom(1)),
    ("SEARCH_WINDOW_SIZE", Domain::IntegerFrom(1)),
    ("EPSILON", Domain::Real(0.0, f64::INFINITY)),
    ("COMPRESSION", Domain::Words(COMPRESSIONS)),
    ("REDUCE", Domain::IntegerFrom(1)),
    ("TRAINING_THRESHOLD", Domain::IntegerFrom(1024)),
];
const COMPRESSIONS: &[&str] = &["LVQ4", "LVQ8", "LVQ4x4", "LVQ4x8", "LeanVec4x8", "LeanVec8x8"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Algorithm {
    Flat,
    Hnsw,
    Vamana,
}

impl Algorithm {
    pub(super) fn name(self) -> &'static str {
        match self {
            Algorithm::Flat => "FLAT",
            Algorithm::Hnsw => "HNSW",
            Algorithm::Vamana => "SVS-VAMANA",
        }
    }

    fn options(self) -> &'static [(&'static str, Domain)] {
        if self == Algorithm::Vamana { VAMANA } else { FLAT_AND_HNSW }
    }
}

pub(super) fn parse(words: &mut Words<'_>) -> Fallible<Space> {
    let algorithms = [Algorithm::Flat, Algorithm::Hnsw, Algorithm::Vamana].map(|each| (each.name(), each));
    let (_, algorithm) = lookup("vector algorithm", words.value()?, &algorithms)?;
    let mut element = None;
    let mut dimensions = 0;
    let mut metric = None;
    let mut tuning = BTreeMap::new();
    for pair in counted(words)?.chunks(2) {
        let &[name, value] = pair else {
            return Err(error("each parameter of a vector field needs a value"));
        };
        match &name.to_ascii_lowercase()[..] {
            b"type" => element = Some(lookup("vector type", value, ELEMENTS)?),
            b"dim" => dimensions = count(value)?,
            b"distance_metric" => metric = Some(lookup("distance metric", value, METRICS)?),
            _ => _ = tuning.insert(lookup("vector parameter", name, algorithm.options())?.0, value.to_vec()),
        }
        // The nodes of cluster version 4 refuse a malformed number, even if a later one replaces it.
        if algorithm != Algorithm::Vamana && !is(name, "rerank") && tuning.keys().any(|known| is(name, known))
        {
            real(value)?;
        }
    }
    require((1..=DIMENSIONS_MAX).contains(&dimensions), "a vector field needs a DIM between 1 and 32768")?;
    let (element, metric) =
        element.zip(metric).ok_or(error("a vector field needs TYPE and DISTANCE_METRIC"))?;
    require(
        algorithm != Algorithm::Vamana || matches!(element.1, Element::Float32 | Element::Float16),
        "SVS-VAMANA needs the type FLOAT32 or FLOAT16",
    )?;
    let space = Space { algorithm, element, dimensions, metric, tuning: Tuning(tuning) };
    // Release cb0a1e9 took any number, and programs repeat their definitions at each start.
    if space.needs_version_5() {
        space.tuning.check(algorithm)?;
    }
    Ok(space)
}

pub(super) struct Tuning(BTreeMap<&'static str, Vec<u8>>);

impl Tuning {
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    fn compression(&self) -> Option<&'static str> {
        let given = self.0.get("COMPRESSION")?;
        COMPRESSIONS.iter().copied().find(|name| is(given, name))
    }

    fn reduces_dimensions(&self) -> bool {
        self.compression().is_some_and(|name| name.starts_with("LeanVec"))
    }

    fn check(&self, algorithm: Algorithm) -> Fallible<()> {
        for (name, domain) in algorithm.options() {
            if self.0.get(name).is_some_and(|value| !domain.contains(value)) {
                let algorithm = algorithm.name();
                return Err(ErrorReply::err(format!(
                    "Bad arguments for vector similarity {algorithm} index `{name}`"
                )));
            }
        }
        require(
            !self.has("TRAINING_THRESHOLD") || self.has("COMPRESSION"),
            "TRAINING_THRESHOLD needs COMPRESSION",
        )?;
        require(
            !self.has("REDUCE") || self.reduces_dimensions(),
            "REDUCE needs a COMPRESSION of type LeanVec",
        )
    }

    /// Those that Redis has in `FT.INFO`, with its defaults, and the given ones that release cb0a1e9 had there.
    pub(super) fn describe(&self, algorithm: Algorithm, dimensions: usize) -> Vec<(&'static str, Value)> {
        let value = |name: &str, default: usize| {
            number(self.0.get(name).and_then(|text| real(text).ok()).map_or(default, |given| given as usize))
        };
        let mut properties = match algorithm {
            Algorithm::Flat => Vec::new(),
            Algorithm::Hnsw => {
                vec![("M", value("M", 16)), ("ef_construction", value("EF_CONSTRUCTION", 200))]
            }
            Algorithm::Vamana => vec![
                ("graph_max_degree", value("GRAPH_MAX_DEGREE", 32)),
                ("construction_window_size", value("CONSTRUCTION_WINDOW_SIZE", 200)),
                ("compression", Value::bulk(self.compression().unwrap_or("NO_COMPRESSION"))),
            ],
        };
        for name in ["M", "ef_construction", "ef_runtime", "epsilon", "initial_cap", "block_size"] {
            if algorithm != Algorithm::Vamana
                && let Some(text) = self.0.get(&*name.to_ascii_uppercase())
            {
                let given = integer(text).map_or_else(|| copied(text), Value::Integer);
                match properties.iter_mut().find(|(other, _)| *other == name) {
                    Some((_, shown)) => *shown = given,
                    None => properties.push((name, given)),
                }
            }
        }
        if self.has("COMPRESSION") {
            properties.push(("training_threshold", value("TRAINING_THRESHOLD", 10_240)));
        }
        if self.reduces_dimensions() {
            properties.push(("reduced_dim", value("REDUCE", dimensions / 2)));
        }
        properties
    }
}
