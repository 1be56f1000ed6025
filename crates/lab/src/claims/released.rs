//! The figure names of release 84f8814, which scripts look up in `keypact lab claims --json`.

use super::{ClaimsReport, Figure, Finding, Measured};

const TABLE: &str = include_str!("released_figures.txt");

/// A row of the table: a released name for a current figure.
struct Alias {
    claim: u8,
    is_control: bool,
    name: &'static str,
    unit: &'static str,
    is_source_control: bool,
    source: &'static str,
    /// `None`: the value is the number in the source's name.
    factor: Option<f64>,
}

impl Alias {
    fn parse(row: &'static str) -> Option<Alias> {
        let columns: Vec<&str> = row.split('|').map(str::trim).collect();
        let [claim, list, name, unit, source_list, source, factor] = columns[..] else { return None };
        let is_control = |list| match list {
            "claim" => Some(false),
            "control" => Some(true),
            _ => None,
        };
        Some(Alias {
            claim: claim.parse().ok()?,
            is_control: is_control(list)?,
            name,
            unit,
            is_source_control: is_control(source_list)?,
            source,
            factor: if factor == "*" { None } else { Some(factor.parse().ok()?) },
        })
    }

    /// `None` if the finding lacks the source, as that of a failed experiment does.
    fn value(&self, finding: &Finding) -> Option<f64> {
        let figures = if self.is_source_control { &finding.control.figures } else { &finding.figures };
        let (prefix, suffix) = self.source.split_once('*').unwrap_or((self.source, ""));
        figures.iter().find_map(|figure| {
            let number = figure.name.strip_prefix(prefix)?.strip_suffix(suffix)?;
            // A source with a wildcard matches a name with a number there. Any other matches only itself.
            let has_number = !number.is_empty();
            if has_number != self.source.contains('*') {
                return None;
            }
            match self.factor {
                Some(factor) => Some(figure.value * factor),
                None => number.parse().ok(),
            }
        })
    }
}

fn aliases() -> impl Iterator<Item = Alias> {
    let rows = TABLE.lines().filter(|row| !row.starts_with('#'));
    rows.map(|row| Alias::parse(row).expect("the table is well-formed"))
}

impl ClaimsReport {
    /// A copy in which each list of figures ends with those that release 84f8814 named differently, under their old names and units.
    #[doc(hidden)]
    #[must_use]
    pub fn with_released_names(&self) -> ClaimsReport {
        let mut report = self.clone();
        for (current, Measured { number, finding, .. }) in self.claims.iter().zip(&mut report.claims) {
            for alias in aliases().filter(|alias| alias.claim == *number) {
                let figures =
                    if alias.is_control { &mut finding.control.figures } else { &mut finding.figures };
                if let Some(value) = alias.value(&current.finding) {
                    figures.push(Figure::new(alias.name, value, alias.unit));
                }
            }
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Effort, claims};
    use super::*;

    #[test]
    fn released_names_follow_the_current_ones() {
        let report = claims(&[46], Effort { seeds: 1, first_seed: 1 }, |_| {}).expect("it is measured");
        let Finding { figures, control, .. } = report.with_released_names().claims.remove(0).finding;
        let both =
            |ms| ["first call admitted", "first call let through"].map(|name| Figure::new(name, ms, "ms"));
        assert_eq!((figures, control.figures), (both(5_000.0).to_vec(), both(1_000.0).to_vec()));
    }

    #[test]
    fn values_are_converted_to_the_released_unit() {
        let finding = Finding::new(true, String::new())
            .figure("moved, 100 nodes", 7.0, "kB")
            .figure("moved, 10 nodes", 2.5, "kB")
            .figure("violations in 20 seeds of scenario raft", 1.0, "");
        let rows = [
            (24, "10 nodes: copied", Some(2_500.0)),
            (24, "30 nodes: copied", None),
            (31, "seeds of scenario raft", Some(20.0)),
            (31, "seeds that break a property", Some(1.0)),
            (35, "runs that ended early", None),
        ];
        for (claim, name, expected) in rows {
            let alias = aliases()
                .find(|alias| (alias.claim, alias.name) == (claim, name))
                .expect("it is in the table");
            assert_eq!(alias.value(&finding), expected, "{name}");
        }
    }
}
