//! Reads an `FT.HYBRID`.
//!
//! ```text
//! FT.HYBRID index [2] SEARCH query [SCORER name] [YIELD_SCORE_AS name]
//!     VSIM @field $vector [KNN count K k ... | RANGE count RADIUS r ...] [FILTER [count] query ...] [YIELD_SCORE_AS name]
//!     [COMBINE RRF|LINEAR count name value ... [YIELD_SCORE_AS name]] [step ...] [NOSORT] PARAMS count name value ... [TIMEOUT ms]
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use keypact_data::Command;
use keypact_data::internal::handlers::*;

use super::{Fusion, Hybrid};
use crate::Account;
use crate::aggregate::{Pipeline, Steps};
use crate::definition::Definition;
use crate::format::Format;
use crate::query::options::Options;
use crate::query::{Query, parse, probes};
use crate::words::{Fallible, counted, lookup, real, unsupported};

const ARGUMENTS_MAX: usize = 8_192;
const DEFAULT_K: usize = 10;
const DEFAULT_LIMIT: usize = 10;
const DEFAULT_WINDOW: usize = 20;
const DEFAULT_CONSTANT: f64 = 60.0;
const DEFAULT_WEIGHTS: Fusion = Fusion::Linear { text_weight: 0.3, vector_weight: 0.7 };

type Pairs<'a> = BTreeMap<&'static str, &'a [u8]>;

impl Hybrid {
    pub(crate) fn parse(
        command: &Command,
        definition: &Definition,
        format: Format,
        account: &Account,
    ) -> Fallible<Hybrid> {
        format.require_version_5("FT.HYBRID")?;
        require(command.arguments().len() <= ARGUMENTS_MAX, "FT.HYBRID can have 8192 arguments")?;
        let words = &mut Words::new(command.arguments(), 2);
        let mut options = Options::new(definition, format, account);
        options.dialect = 2;
        options.scores_tags = false;
        words.flag("2");
        require(words.flag("search"), "FT.HYBRID needs two subqueries, of which SEARCH is the first")?;
        let text = words.value()?;
        let mut text_alias = None;
        while !words.flag("vsim") {
            match words.next().ok_or(error("VSIM argument is required"))? {
                word if is(word, "scorer") => options.parse(word, words)?,
                word if is(word, "yield_score_as") => text_alias = Some(words.value()?),
                word => return Err(unsupported("argument of SEARCH", word)),
            }
        }
        let similarity = Similarity::parse(words)?;
        let Combination { fusion, window, alias } = Combination::parse(words)?;
        let steps = parse_steps(words, &mut options)?;
        let query = without_vectors(text, definition, &options)?;
        let vector_query = similarity.query(definition, &options, window)?;
        // A score that is not yielded is hidden, and has an empty name.
        let given = [
            (text_alias.unwrap_or_default(), text_alias.is_some()),
            (&b"__key"[..], !steps.has_load()),
            (alias.unwrap_or(b"__score"), alias.is_some() || !steps.has_load()),
            (similarity.alias.unwrap_or_default(), similarity.alias.is_some()),
        ];
        probes::check_distinct(given.iter().map(|(name, _)| *name).filter(|name| !name.is_empty()))?;
        let leading = text_alias.map(Bytes::copy_from_slice).into_iter().chain(steps.loaded_names()?);
        let positions = leading.zip(0..).collect();
        let pipeline = Pipeline::plan(steps, &given, definition, &query, &options)?;
        Ok(Hybrid { query, vector_query, fusion, window, pipeline, positions })
    }
}

fn parse_steps<'a>(words: &mut Words<'a>, options: &mut Options<'a>) -> Fallible<Steps<'a>> {
    let mut steps = Steps::new(options.format);
    let mut is_sorted = true;
    while let Some(word) = words.next() {
        match &word.to_ascii_lowercase()[..] {
            b"nosort" => is_sorted = false,
            b"params" | b"timeout" => options.parse(word, words)?,
            b"format" => _ = lookup("format", words.value()?, &[("STRING", ())])?,
            _ if steps.take(word, words)? => {}
            _ => return Err(unsupported("option of FT.HYBRID", word)),
        }
    }
    require(is_sorted || !steps.has_sort(), "NOSORT is not allowed with SORTBY")?;
    if is_sorted {
        steps.limit_by_default(DEFAULT_LIMIT);
    }
    steps.require_prefixes()?;
    steps.load_first();
    Ok(steps)
}

fn without_vectors(text: &[u8], definition: &Definition, options: &Options<'_>) -> Fallible<Query> {
    let query = parse::parse(text, definition, options)?;
    require(
        query.probes.is_empty(),
        "Vector expressions are not allowed in the SEARCH or FILTER of FT.HYBRID",
    )?;
    Ok(query)
}

/// Reads the names and values of a clause.
fn pairs<'a>(clause: &str, words: &[&'a [u8]], names: &[&'static str]) -> Fallible<Pairs<'a>> {
    let mut pairs = Pairs::new();
    for pair in words.chunks(2) {
        let known = names.iter().find(|name| is(pair[0], name));
        let name = known.ok_or_else(|| unsupported(&format!("argument of {clause}"), pair[0]))?;
        let value =
            pair.get(1).ok_or_else(|| ErrorReply::err(format!("Missing argument value for {name}")))?;
        if pairs.insert(name, value).is_some() {
            return Err(ErrorReply::err(format!("Duplicate {name} argument")));
        }
    }
    Ok(pairs)
}

/// The clause `VSIM`.
struct Similarity<'a> {
    field: &'a [u8],
    parameter: &'a [u8],
    k: usize,
    radius: f64,
    filter: &'a [u8],
    tuning: Pairs<'a>,
    alias: Option<&'a [u8]>,
}

impl<'a> Similarity<'a> {
    fn parse(words: &mut Words<'a>) -> Fallible<Similarity<'a>> {
        let mut this = Similarity {
            field: words
                .value()?
                .strip_prefix(b"@")
                .ok_or(error("Missing @ prefix for vector field name"))?,
            parameter: words
                .value()?
                .strip_prefix(b"$")
                .ok_or(error("the vector of VSIM must be a $parameter"))?,
            k: DEFAULT_K,
            radius: f64::INFINITY,
            filter: b"*",
            tuning: Pairs::new(),
            alias: None,
        };
        if words.flag("knn") {
            this.tuning = pairs("KNN", &counted(words)?, &["K", "EF_RUNTIME", "SHARD_K_RATIO"])?;
            let k = this.tuning.remove("K").ok_or(error("Missing required argument K"))?;
            this.k = at_least(k, 1, "Invalid K value")?;
        } else if words.flag("range") {
            this.tuning = pairs("RANGE", &counted(words)?, &["RADIUS", "EPSILON"])?;
            this.radius =
                real(this.tuning.remove("RADIUS").ok_or(error("Missing required argument RADIUS"))?)?;
            require(this.radius >= 0.0, "Invalid RADIUS value")?;
            this.k = usize::MAX;
        }
        if words.flag("filter") {
            this.parse_filter(words)?;
        }
        if words.flag("yield_score_as") {
            this.alias = Some(words.value()?);
        }
        Ok(this)
    }

    fn parse_filter(&mut self, words: &mut Words<'a>) -> Fallible<()> {
        self.filter = words.value()?;
        let Some(count) = integer(self.filter).and_then(|count| usize::try_from(count).ok()) else {
            return Ok(());
        };
        require((1..=words.left()).contains(&count), "FILTER has the wrong number of arguments")?;
        self.filter = words.value()?;
        let rest: Vec<_> = words.take(count - 1).collect();
        self.tuning.extend(pairs("FILTER", &rest, &["POLICY", "BATCH_SIZE"])?);
        if let Some(policy) = self.tuning.remove("POLICY") {
            let (_, policy) = lookup("policy", policy, &[("ADHOC", "ADHOC_BF"), ("BATCHES", "BATCHES")])?;
            self.tuning.insert("HYBRID_POLICY", policy.as_bytes());
        }
        Ok(())
    }

    fn query(&self, definition: &Definition, options: &Options<'_>, window: usize) -> Fallible<Query> {
        let mut probe = probes::resolve(definition, options, self.field, self.parameter)?;
        probe.radius = self.radius;
        self.tuning.iter().try_for_each(|(name, value)| probe.set_option(name.as_bytes(), value))?;
        self.alias.map(|alias| probes::check_alias(definition, alias)).transpose()?;
        let mut query = without_vectors(self.filter, definition, options)?;
        query.probes.push(probe);
        query.nearest = Some(self.k.min(window));
        Ok(query)
    }
}

/// The clause `COMBINE`.
struct Combination<'a> {
    fusion: Fusion,
    window: usize,
    alias: Option<&'a [u8]>,
}

impl<'a> Combination<'a> {
    fn parse(words: &mut Words<'a>) -> Fallible<Combination<'a>> {
        const METHODS: &[(&str, &[&str])] = &[
            ("RRF", &["CONSTANT", "WINDOW", "YIELD_SCORE_AS"]),
            ("LINEAR", &["ALPHA", "BETA", "WINDOW", "YIELD_SCORE_AS"]),
        ];
        let mut is_linear = false;
        let mut given = Pairs::new();
        if words.flag("combine") {
            let (method, names) = lookup("COMBINE method", words.value()?, METHODS)?;
            is_linear = method == "LINEAR";
            given = pairs(method, &counted(words)?, names)?;
            if words.flag("yield_score_as") {
                let counted_alias = given.insert("YIELD_SCORE_AS", words.value()?);
                require(counted_alias.is_none(), "Duplicate YIELD_SCORE_AS argument")?;
            }
        }
        let number = |name: &str| given.get(name).map(|text| real(text)).transpose();
        let fusion = match (number("ALPHA")?, number("BETA")?) {
            (Some(text_weight), Some(vector_weight)) => Fusion::Linear { text_weight, vector_weight },
            (None, None) if is_linear => DEFAULT_WEIGHTS,
            (None, None) => Fusion::Ranks { constant: number("CONSTANT")?.unwrap_or(DEFAULT_CONSTANT) },
            _ => return Err(error("LINEAR needs both ALPHA and BETA, or neither")),
        };
        let window = given
            .get("WINDOW")
            .map_or(Ok(DEFAULT_WINDOW), |text| at_least(text, 1, "Invalid WINDOW value"))?;
        Ok(Combination { fusion, window, alias: given.get("YIELD_SCORE_AS").copied() })
    }
}
