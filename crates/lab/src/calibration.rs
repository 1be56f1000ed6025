//! Fits the simulator's costs to one real node, and states its error on three.

use serde::Serialize;

use crate::comparison::{Figures, REPLICATIONS, Trial};
use crate::report::{Source, Table, rounded};
use crate::testbed::history::{median, percentile};
use crate::testbed::{Launcher, MS, Model, Result, SECOND, Simulator, admin, workload};

/// Real figures are the median of this many runs.
const ROUNDS: usize = 3;

type Metric = (&'static str, fn(&Figures) -> f64);

const METRICS: [Metric; 3] = [
    ("read p50 ms", |figures| figures.read_p50_ms),
    ("write p50 ms", |figures| figures.write_p50_ms),
    ("ops/s", |figures| figures.throughput_per_s),
];

#[derive(Clone, Debug, Serialize)]
struct Row {
    replication: &'static str,
    figure: &'static str,
    measured: f64,
    simulated: f64,
    error_percent: f64,
    simulated_fitted: f64,
    fitted_error_percent: f64,
}

/// What `keypact lab calibrate --json` prints.
#[derive(Clone, Debug, Serialize)]
pub struct Calibration {
    built_in: Model,
    fitted: Model,
    rows: Vec<Row>,
}

/// CPU cost follows from read throughput, the round trip from read latency, and the sync from what a write takes longer.
fn fit(launcher: &dyn Launcher) -> Result<Model> {
    let mut cluster = launcher.launch(1, false)?;
    admin::create(&mut *cluster, "REPLICATION raft")?;
    workload::fill(&mut *cluster)?;
    let mut run = |clients, read_share| {
        workload::run(&mut *cluster, workload::mixed(&[1], clients, read_share), 2 * SECOND)
    };
    let reads_per_s = run(32, 1.0)?.per_second();
    let mut model = Model { request_ns: (SECOND as f64 / reads_per_s) as u64, ..Model::default() };
    let light = run(1, 0.5)?;
    let [read_ns, write_ns] = ["GET", "SET"].map(|name| {
        let median_ms = light.all().filter(&|sample| sample.word(0) == name).latency_ms(0.5);
        (median_ms * MS as f64) as u64
    });
    model.sync_ns = write_ns.saturating_sub(read_ns).max(1_000);
    model.client_rtt_ns = read_ns.saturating_sub(model.request_ns + model.step_ns()).max(1_000);
    model.peer_rtt_ns = model.client_rtt_ns;
    Ok(model)
}

impl Calibration {
    /// Runs the comparison's workload on real processes and in the simulator. None of these runs is used for the fit.
    ///
    /// # Errors
    /// A cluster did not start or serve.
    pub fn run(launcher: &dyn Launcher, progress: &dyn Fn(&str)) -> Result<Calibration> {
        progress("fitting the costs to one node");
        let built_in = Model::default();
        let fitted = fit(launcher)?;
        let mut rows = Vec::new();
        for (name, replication, rest) in REPLICATIONS {
            progress(&format!("comparing {name} on three nodes"));
            let run = |launcher: &dyn Launcher, source| {
                let trial = Trial::standard(source);
                let options = format!("REPLICATION {replication} {rest} PARTITIONS 12");
                let mut cluster = launcher.launch(trial.nodes, false)?;
                trial.without_faults(&mut *cluster, &options)
            };
            let real = (0..ROUNDS).map(|_| run(launcher, Source::Measured)).collect::<Result<Vec<_>>>()?;
            let simulate = |model| run(&Simulator { model, seed: 1 }, Source::Simulated);
            let simulations = [simulate(built_in)?, simulate(fitted)?];
            for (figure, of) in METRICS {
                let measured = median(&real.iter().map(of).collect::<Vec<_>>());
                let [simulated, simulated_fitted] = simulations.each_ref().map(of);
                let [error_percent, fitted_error_percent] =
                    [simulated, simulated_fitted].map(|value| 100.0 * (value / measured - 1.0));
                rows.push(Row {
                    replication: name,
                    figure,
                    measured,
                    simulated,
                    error_percent,
                    simulated_fitted,
                    fitted_error_percent,
                });
            }
        }
        Ok(Calibration { built_in, fitted, rows })
    }

    /// The results, formatted.
    #[must_use]
    pub fn table(&self) -> Table {
        let cells = |row: &Row| {
            vec![
                row.replication.to_owned(),
                row.figure.to_owned(),
                rounded(row.measured),
                rounded(row.simulated),
                format!("{:+.0}", row.error_percent),
                rounded(row.simulated_fitted),
                format!("{:+.0}", row.fitted_error_percent),
            ]
        };
        let summary = |(figure, _): Metric| {
            let range = |of: fn(&Row) -> f64| {
                let errors: Vec<f64> = self.rows.iter().filter(|row| row.figure == figure).map(of).collect();
                format!("{:+.0} % to {:+.0} %", percentile(&errors, 0.0), percentile(&errors, 1.0))
            };
            format!(
                "Error of {figure}: {} built in, {} fitted.",
                range(|row| row.error_percent),
                range(|row| row.fitted_error_percent)
            )
        };
        let mut notes = METRICS.map(summary).to_vec();
        notes.push(format!("Built in: {:?}", self.built_in));
        notes.push(format!("Fitted:   {:?}", self.fitted));
        notes.push("Simulated nodes have a core and a disk each. The real nodes and their clients share this machine's.".to_owned());
        Table {
            caption: "The simulator against three real processes, with its built-in costs and with costs fitted to this machine.".to_owned(),
            header: vec!["replication", "figure", "measured", "simulated\nbuilt in", "error %", "simulated\nfitted", "error %"],
            text_columns: 2,
            rows: self.rows.iter().map(cells).collect(),
            notes,
        }
    }
}
