//! Parses `KNN` and `VECTOR_RANGE`.

use bytes::Bytes;
use keypact_data::internal::handlers::*;

use super::filters::{self, operand};
use super::options::Options;
use super::{Kind, Probe};
use crate::definition::{Definition, FieldKind};
use crate::text::is_word_byte;
use crate::words::{Fallible, count, real, unsupported};

const PROBES_MAX: usize = 64;
/// These tune an approximate search.
const TUNING: [&str; 5] = ["ef_runtime", "epsilon", "hybrid_policy", "batch_size", "shard_k_ratio"];

/// The probes of the query that is being parsed.
pub(super) struct Probes<'a> {
    definition: &'a Definition,
    options: &'a Options<'a>,
    all: Vec<Probe>,
}

fn name_after(input: &mut Scanner<'_>, sign: &str) -> Fallible<Vec<u8>> {
    input.require(sign).map(|()| unescape(input.take_escaped(is_word_byte)))
}

impl<'a> Probes<'a> {
    pub(super) fn new(definition: &'a Definition, options: &'a Options<'a>) -> Probes<'a> {
        Probes { definition, options, all: Vec::new() }
    }

    pub(super) fn finish(self) -> Vec<Probe> {
        self.all
    }

    /// Takes the parameter with a vector, and returns the position of its probe.
    fn add(&mut self, input: &mut Scanner<'a>, name: &[u8]) -> Fallible<usize> {
        require(self.all.len() < PROBES_MAX, "a query can have 64 vectors")?;
        let field = filters::field(self.definition, name, "VECTOR")?;
        let FieldKind::Vector(space) = &self.definition.fields[field].kind else {
            unreachable!("its type was checked")
        };
        let parameter = name_after(input, "$")?;
        self.options.account.add(space.dimensions * size_of::<f32>())?;
        let vector = space.decode(self.options.parameter(&parameter)?)?;
        self.all.push(Probe { field, vector, alias: None, parameter: parameter.into(), tuning: Vec::new() });
        Ok(self.all.len() - 1)
    }

    pub(super) fn range(&mut self, input: &mut Scanner<'a>, name: &[u8]) -> Fallible<Kind> {
        let radius = real(operand(input, self.options)?)?;
        let probe = self.add(input, name)?;
        require(radius >= 0.0, "the radius of VECTOR_RANGE must be at least 0")?;
        input.require("]").map(|()| Kind::Within { probe, radius })
    }

    /// Returns the number of neighbours, and the position of the probe.
    pub(super) fn nearest(&mut self, input: &mut Scanner<'a>) -> Fallible<(usize, usize)> {
        ["[", "KNN"].into_iter().try_for_each(|token| input.require(token))?;
        let k = count(operand(input, self.options)?)?;
        let field = name_after(input, "@")?;
        let probe = self.add(input, &field)?;
        self.all[probe].alias = Some([b"__", &field[..], b"_score"].concat().into());
        while !input.take("]") {
            match (operand(input, self.options)?, operand(input, self.options)?) {
                (name, alias) if is(name, "as") => self.all[probe].alias = Some(unescape(alias).into()),
                (name, value) => self.set_attribute(probe, name, value)?,
            }
        }
        Ok((k, probe))
    }

    pub(super) fn set_attribute(&mut self, probe: usize, name: &[u8], value: &[u8]) -> Fallible<()> {
        let value = Bytes::copy_from_slice(value);
        if is(name, "yield_distance_as") {
            self.all[probe].alias = Some(value);
        } else if TUNING.iter().any(|known| is(name, known)) {
            self.options.account.add(4 * size_of::<Bytes>())?;
            self.all[probe].tuning.push((Bytes::copy_from_slice(name), value));
        } else {
            return Err(unsupported("option of a vector query", name));
        }
        Ok(())
    }
}
