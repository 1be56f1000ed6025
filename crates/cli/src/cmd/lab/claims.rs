//! `keypact lab claims`.

use std::path::PathBuf;

use clap::Args;
use keypact_lab::claims::{self, CLAIMS, ClaimError, Effort, Figure, Measured, NOT_HERE};
use keypact_lab::comparison::{Comparison, Selection};
use keypact_lab::report::{self, rounded};

use super::{check_writable, say_table, write_page};
use crate::failure::Failure;
use crate::output::{note, say, say_json, table};

const AFTER: &str = "\
Examples:
  keypact lab claims --list
  keypact lab claims 1 35                         two claims
  keypact lab claims --seeds 1 --html lab.html    the comparison and all claims, with plots

Exit codes: 0 every claim has a verdict, whichever it is; 1 an experiment or its control failed; 2 invalid arguments.";

/// Test common claims about the patterns, each against a control
#[derive(Args)]
#[command(after_help = AFTER)]
pub(super) struct Claims {
    /// Claim numbers [default: all]
    #[arg(value_name = "N")]
    numbers: Vec<u8>,
    /// List the claims without testing them
    #[arg(long, conflicts_with_all = ["numbers", "html"])]
    list: bool,
    /// Seeds per simulated figure; safety claims run a multiple of this
    #[arg(long, value_name = "N", default_value_t = Effort::default().seeds, value_parser = clap::value_parser!(u64).range(..=100_000))]
    seeds: u64,
    /// The first seed
    #[arg(long, value_name = "N", default_value_t = Effort::default().first_seed)]
    first_seed: u64,
    /// Inject a bug of `keypact sim --plant list`, to see a safety verdict change
    #[arg(long, value_name = "BUG", requires = "numbers", conflicts_with = "html")]
    plant: Option<String>,
    /// Write a self-contained report, which opens with the table of `lab compare`
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Claims {
    pub(super) fn run(self) -> Result<(), Failure> {
        if self.list {
            return list(self.json);
        }
        if self.seeds == 0 {
            return Err(Failure::cannot(ClaimError::NoSeeds));
        }
        if let Some(number) =
            self.numbers.iter().find(|number| CLAIMS.iter().all(|claim| claim.number != **number))
        {
            return Err(Failure::cannot(ClaimError::Unknown(*number)));
        }
        check_writable(self.html.as_deref())?;
        let Some(name) = &self.plant else { return self.report() };
        let plant = crate::cmd::sim::known_plant(name)?;
        keypact_lab::with_plant(&plant, || self.report()).unwrap_or_else(crate::cmd::sim::run_planted)
    }

    fn report(&self) -> Result<(), Failure> {
        let compare = || Comparison::simulate(&Selection::default(), self.first_seed, &|step| note(step));
        let comparison = (self.numbers.is_empty() || self.html.is_some())
            .then(compare)
            .transpose()
            .map_err(Failure::wrong)?;
        if let Some(comparison) = comparison.as_ref().filter(|_| !self.json) {
            say_table(&comparison.table());
            say("");
        }
        let show = |measured: &Measured| match self.json {
            true => note(format!("claim {}: {}", measured.number, verdict(measured))),
            false => say_claim(measured),
        };
        let effort = Effort { seeds: self.seeds, first_seed: self.first_seed };
        let results = claims::claims(&self.numbers, effort, show).map_err(Failure::cannot)?;
        if self.json {
            let mut json = report::annotated(&results.with_released_names());
            json["comparison"] = serde_json::json!(comparison);
            say_json(&json)?;
        }
        if let Some(path) = &self.html {
            write_page(path, &report::page(comparison.as_ref(), Some(&results)))?;
        }
        let failed = results.claims.iter().filter(|claim| !claim.finding.control.differs);
        let numbers: Vec<_> = failed.map(|claim| claim.number.to_string()).collect();
        if numbers.is_empty() {
            return Ok(());
        }
        Err(Failure::wrong(format!(
            "inconclusive, because the experiment or its control failed: {}",
            numbers.join(", ")
        )))
    }
}

fn list(json: bool) -> Result<(), Failure> {
    if json {
        let entry = |claim: &claims::Claim| serde_json::json!({ "number": claim.number, "part": claim.part, "claim": claim.text, "how": claim.how });
        let entries: Vec<_> = CLAIMS.iter().map(entry).collect();
        return say_json(&serde_json::json!({ "claims": entries, "not_here": NOT_HERE }));
    }
    let here =
        CLAIMS.iter().map(|claim| [claim.number.to_string(), claim.part.into(), claim.text.into()].to_vec());
    say(table(&["number", "part", "claim"], &["number"], &here.collect::<Vec<_>>()));
    Ok(())
}

fn verdict(measured: &Measured) -> &'static str {
    if measured.finding.control.differs { measured.finding.verdict.words() } else { "inconclusive" }
}

fn say_claim(measured: &Measured) {
    let Measured { number, claim, finding, .. } = measured;
    let say_figures = |figures: &[Figure]| {
        for Figure { name, value, unit } in figures {
            say(format!("     {name:<64} {:>10} {unit:<6} {}", rounded(*value), measured.source().name()));
        }
    };
    say(format!("{number}. {claim}: {}\n   {}", verdict(measured).to_uppercase(), finding.because));
    say_figures(&finding.figures);
    let result = if finding.control.differs { "as expected" } else { "FAILED" };
    say(format!("   control: {} ({result})", finding.control.what));
    say_figures(&finding.control.figures);
    if let Some(caveat) = keypact_lab::internal::rate_caveat(measured) {
        say(format!("   {caveat}"));
    }
    say(format!("   seeds: {}; {:.1} s; {}\n", finding.seeds, measured.seconds, measured.command));
}
