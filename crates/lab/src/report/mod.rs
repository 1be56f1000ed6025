//! Tables, and the self-contained HTML report.

use serde::Serialize;
use serde_json::{Value, json};

use crate::claims::{ClaimsReport, Measured};
use crate::comparison::Comparison;

const SCRIPT: &str = include_str!("../../vendor/uplot/uPlot.iife.min.js");
const STYLE: &str = include_str!("../../vendor/uplot/uPlot.min.css");
const PAGE: &str = include_str!("page.html");

/// Accompanies every simulated throughput. `keypact lab calibrate` measures the error.
pub(crate) const RATE_CAVEAT: &str = "The simulator overstates throughput three- to sixfold. Use its rates to compare policies, not to plan capacity.";

/// The warning that a claim's figures need, if one of them is a simulated throughput.
#[doc(hidden)]
#[must_use]
pub fn rate_caveat(claim: &Measured) -> Option<&'static str> {
    let mut figures = claim.finding.figures.iter().chain(&claim.finding.control.figures);
    (claim.source() == Source::Simulated && figures.any(|figure| figure.unit == "ops/s"))
        .then_some(RATE_CAVEAT)
}

/// Where a figure comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Source {
    /// A run in virtual time.
    Simulated,
    /// Real processes, or direct calls of library code, on this machine.
    Measured,
}

impl Source {
    /// Its name in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        if self == Source::Simulated { "simulated" } else { "measured" }
    }
}

/// Formatted results, for a terminal or a page.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Table {
    /// The conditions, and the source of the figures.
    pub caption: String,
    /// Column titles, which may contain line breaks.
    pub header: Vec<&'static str>,
    /// How many leading columns hold text. The others hold numbers.
    pub text_columns: usize,
    /// The cells.
    pub rows: Vec<Vec<String>>,
    /// What the columns mean.
    pub notes: Vec<String>,
}

/// A number with about three significant digits, and all of its integer part.
#[must_use]
pub fn rounded(value: f64) -> String {
    match value.abs() {
        size if size == size.trunc() || size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

/// The claims as JSON, with each claim's `subject`, `kind` and `caveat` and each figure's `source` added.
#[must_use]
pub fn annotated(report: &ClaimsReport) -> Value {
    let mut all = json!(report);
    for (index, measured) in report.claims.iter().enumerate() {
        let claim = &mut all["claims"][index];
        claim["subject"] = json!(measured.subject());
        claim["kind"] = json!(measured.kind());
        claim["source"] = json!(measured.source());
        claim["caveat"] = json!(rate_caveat(measured));
        for path in ["/figures", "/control/figures"] {
            for figure in claim.pointer_mut(path).and_then(Value::as_array_mut).into_iter().flatten() {
                figure["source"] = json!(measured.source());
            }
        }
    }
    all
}

/// A page that needs no network: the comparison, then the claims by subject.
#[must_use]
pub fn page(comparison: Option<&Comparison>, claims: Option<&ClaimsReport>) -> String {
    let mut data = claims.map_or_else(|| json!({ "claims": [] }), annotated);
    data["comparison"] = json!(comparison.map(Comparison::table));
    // Markup in a string must not end the script element.
    let data = data.to_string().replace('<', "\\u003c");
    PAGE.replacen("/*STYLE*/", STYLE, 1).replacen("/*UPLOT*/", SCRIPT, 1).replacen("/*DATA*/null", &data, 1)
}
