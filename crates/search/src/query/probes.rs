//! Parses `KNN` and `VECTOR_RANGE`.

use std::collections::BTreeSet;

use bytes::Bytes;
use keypact_data::internal::handlers::*;

use super::filters::{self, operand};
use super::options::Options;
use super::{Kind, Probe};
use crate::definition::Definition;
use crate::text::is_word_byte;
use crate::words::{Fallible, count, real};

const PROBES_MAX: usize = 64;

/// The probes of the query that is being parsed.
pub(super) struct Probes<'a> {
    definition: &'a Definition,
    options: &'a Options<'a>,
    all: Vec<Probe>,
}

fn name_after(input: &mut Scanner<'_>, sign: &str) -> Fallible<Vec<u8>> {
    input.require(sign).map(|()| unescape(input.take_escaped(is_word_byte)))
}

/// The probe for the vector in a parameter.
pub(crate) fn resolve(
    definition: &Definition,
    options: &Options<'_>,
    field: &[u8],
    parameter: &[u8],
) -> Fallible<Probe> {
    let field = filters::field(definition, field, "VECTOR")?;
    let probe = Probe::new(definition, field, parameter, options.parameter(parameter)?)?;
    options.account.add(probe.memory_bytes()).map(|()| probe)
}

/// Refuses a name for a distance that would hide a field.
pub(crate) fn check_alias(definition: &Definition, alias: &[u8]) -> Fallible<()> {
    match definition.field(alias) {
        Some(_) => Err(ErrorReply::err(format!("Property `{}` already exists in schema", quoted(alias)))),
        None => Ok(()),
    }
}

/// Refuses a name that is given to two distances or scores.
pub(crate) fn check_distinct<'a>(mut names: impl Iterator<Item = &'a [u8]>) -> Fallible<()> {
    let mut seen = BTreeSet::new();
    match names.find(|name| !seen.insert(*name)) {
        Some(name) => Err(ErrorReply::err(format!("Property `{}` specified more than once", quoted(name)))),
        None => Ok(()),
    }
}

fn default_alias(field: &[u8]) -> Bytes {
    [b"__", field, b"_score"].concat().into()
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
        self.all.push(resolve(self.definition, self.options, name, &name_after(input, "$")?)?);
        Ok(self.all.len() - 1)
    }

    pub(super) fn range(&mut self, input: &mut Scanner<'a>, name: &[u8]) -> Fallible<Kind> {
        let radius = real(operand(input, self.options)?)?;
        let probe = self.add(input, name)?;
        require(radius >= 0.0, "the radius of VECTOR_RANGE must be at least 0")?;
        self.all[probe].radius = radius;
        input.require("]").map(|()| Kind::Within { probe })
    }

    /// Returns the number of neighbours, and the position of the probe.
    pub(super) fn nearest(&mut self, input: &mut Scanner<'a>) -> Fallible<(usize, usize)> {
        ["[", "KNN"].into_iter().try_for_each(|token| input.require(token))?;
        let k = count(operand(input, self.options)?)?;
        let field = name_after(input, "@")?;
        let probe = self.add(input, &field)?;
        self.all[probe].alias = Some(default_alias(&field));
        while !input.take("]") {
            match (operand(input, self.options)?, operand(input, self.options)?) {
                (name, alias) if is(name, "as") => self.all[probe].alias = Some(unescape(alias).into()),
                (name, value) => self.set_attribute(probe, name, value)?,
            }
        }
        Ok((k, probe))
    }

    pub(super) fn set_attribute(&mut self, probe: usize, name: &[u8], value: &[u8]) -> Fallible<()> {
        let probe = &mut self.all[probe];
        if is(name, "yield_distance_as") {
            probe.alias = Some(Bytes::copy_from_slice(value));
        } else if Probe::is_lenient_option(name) {
            probe.replace_option(name, value);
        } else {
            probe.set_option(name, value)?;
        }
        Ok(())
    }
}
