//! Values that a node starts with for parameters of `CONFIG SET`.

use std::collections::BTreeMap;

use super::{ALIASES, Config, NUMERIC, parse_number};

/// Parses `NAME=VALUE` pairs that commas separate.
pub fn parse_parameters(text: &str) -> Result<BTreeMap<&'static str, i64>, String> {
    let mut values = BTreeMap::new();
    for assignment in text.split(',').map(str::trim).filter(|assignment| !assignment.is_empty()) {
        let (given, value) = assignment.split_once('=').ok_or("expected NAME=VALUE, separated by commas")?;
        let given = given.trim().to_ascii_lowercase();
        match given.as_str() {
            "maxmemory" => return Err("maxmemory has a setting of its own".to_owned()),
            "maxclients" => return Err("for maxclients, set `connections`".to_owned()),
            _ => {}
        }
        let (name, number) = parse_parameter(&given, value.trim())?;
        let earlier = values.insert(name, number);
        if earlier.is_some() {
            return Err(format!("{given} is set twice"));
        }
    }
    Ok(values)
}

/// Checks a value of an integer parameter as `CONFIG SET` does. Returns the parameter's main name, and the number.
pub fn parse_parameter(given: &str, value: &str) -> Result<(&'static str, i64), String> {
    let name = ALIASES.iter().find(|(alias, _)| *alias == given).map_or(given, |(_, name)| name);
    let (name, min, max, ..) = NUMERIC
        .iter()
        .find(|row| row.0 == name)
        .ok_or_else(|| format!("{given:?} is not a parameter that a node can start with"))?;
    let number = parse_number(name, value, *min, *max).map_err(|why| format!("{given}: {why}"))?;
    Ok((name, number))
}

impl Config<'_> {
    /// Applies [`Options::parameters`](crate::Options::parameters).
    pub(crate) fn set_initial_parameters(&mut self) {
        for (name, _, _, _, set) in NUMERIC {
            if let Some(&number) = self.setup.options.parameters.get(name) {
                set(self, number);
            }
        }
    }
}
