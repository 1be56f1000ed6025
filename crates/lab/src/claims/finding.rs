//! What a measurement comes to.

use serde::Serialize;

/// What the figures say of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub enum Verdict {
    /// It holds.
    #[serde(rename = "holds")]
    Holds,
    /// It holds under a condition that the claim does not name.
    #[serde(rename = "holds only if")]
    HoldsOnlyIf,
    /// It does not hold.
    #[serde(rename = "does not hold")]
    DoesNotHold,
}

impl Verdict {
    /// In words.
    #[must_use]
    pub fn words(self) -> &'static str {
        match self {
            Verdict::Holds => "holds",
            Verdict::HoldsOnlyIf => "holds only if",
            Verdict::DoesNotHold => "does not hold",
        }
    }

    /// It holds if `holds`, else it does not.
    #[must_use]
    pub fn of(holds: bool) -> Verdict {
        if holds { Verdict::Holds } else { Verdict::DoesNotHold }
    }
}

/// A number with its unit.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Figure {
    /// Of what.
    pub name: String,
    /// How much.
    pub value: f64,
    /// Of which unit; empty for a plain number.
    pub unit: &'static str,
}

impl Figure {
    /// A figure.
    #[must_use]
    pub fn new(name: impl Into<String>, value: f64, unit: &'static str) -> Figure {
        Figure { name: name.into(), value, unit }
    }
}

/// The same measurement where the claim should fail. If it does not fail there, the measurement shows nothing.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Control {
    /// What is different in it.
    pub what: String,
    /// What was seen.
    pub figures: Vec<Figure>,
    /// Whether it comes out otherwise, as it should.
    pub differs: bool,
}

/// One line of a plot.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Line {
    /// Its name.
    pub name: String,
    /// A value for each x; `None` where there is none.
    pub ys: Vec<Option<f64>>,
}

impl Line {
    /// A line without gaps.
    #[must_use]
    pub fn new(name: impl Into<String>, ys: Vec<f64>) -> Line {
        Line { name: name.into(), ys: ys.into_iter().map(Some).collect() }
    }
}

/// Lines over one x axis.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Plot {
    /// What is shown.
    pub title: String,
    /// The x axis.
    pub x: String,
    /// The y axis.
    pub y: String,
    /// The values of x, rising.
    pub xs: Vec<f64>,
    /// The lines.
    pub lines: Vec<Line>,
}

/// What a measurement comes to.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Finding {
    /// What the figures say.
    pub verdict: Verdict,
    /// Why, and under which condition; one or two sentences.
    pub because: String,
    /// What was measured.
    pub figures: Vec<Figure>,
    /// The control.
    pub control: Control,
    /// What can be drawn.
    pub plots: Vec<Plot>,
    /// The number of seeds per figure.
    pub seeds: u64,
}

/// Experiments build a finding in reading order: the verdict, its figures, the control, and the control's figures.
impl Finding {
    pub(super) fn new(holds: bool, because: String) -> Finding {
        let control = Control { what: String::new(), figures: Vec::new(), differs: false };
        Finding {
            verdict: Verdict::of(holds),
            because,
            figures: Vec::new(),
            control,
            plots: Vec::new(),
            seeds: 0,
        }
    }

    /// If the claim does not hold so far, but `holds` under `condition`, makes that the verdict and names the condition.
    pub(super) fn or_only_if(mut self, holds: bool, condition: &str) -> Finding {
        if self.verdict == Verdict::DoesNotHold && holds {
            self.verdict = Verdict::HoldsOnlyIf;
            self.because = format!("It holds only if {condition}. {}", self.because);
        }
        self
    }

    /// Adds a figure to the claim, or to the control once that has been named.
    pub(super) fn figure(mut self, name: impl Into<String>, value: f64, unit: &'static str) -> Finding {
        let figures =
            if self.control.what.is_empty() { &mut self.figures } else { &mut self.control.figures };
        figures.push(Figure::new(name, value, unit));
        self
    }

    /// Adds a figure for each point, and a line to the plot with these axes.
    pub(super) fn series(
        mut self,
        name: &str,
        x: &str,
        xs: &[u64],
        ys: &[f64],
        unit: &'static str,
    ) -> Finding {
        let line = Line::new(name, ys.to_vec());
        match self.plots.last_mut().filter(|plot| plot.x == x && plot.y == unit) {
            Some(plot) => {
                plot.title = format!("{} and {name}", plot.title);
                plot.lines.push(line);
            }
            None => {
                let xs = xs.iter().map(|x| *x as f64).collect();
                self.plots.push(Plot {
                    title: name.into(),
                    x: x.into(),
                    y: unit.into(),
                    xs,
                    lines: vec![line],
                });
            }
        }
        for (at, y) in xs.iter().zip(ys) {
            self = self.figure(format!("{name}, {at} {x}"), *y, unit);
        }
        self
    }

    pub(super) fn control(mut self, what: &str, differs: bool) -> Finding {
        self.control = Control { what: what.into(), figures: Vec::new(), differs };
        self
    }
}
