//! Fits the simulator's costs to this machine, and states its error on three real nodes.

mod fit;
mod probes;

use serde::Serialize;

use self::probes::Probes;
use crate::comparison::{CLIENTS, PARTITIONS, REPLICATIONS};
use crate::report::{Table, rounded};
use crate::testbed::history::{median, percentile};
use crate::testbed::{Cluster, Launcher, MS, Model, Result, Simulator, admin, in_parallel, workload};

const NODES: [u64; 3] = [1, 2, 3];
/// Real figures are the median of this many rounds.
const ROUNDS: usize = 5;
/// How long each load runs on real nodes.
const MEASURED_NS: u64 = 600 * MS;
/// How long each load runs in the simulator, which has less noise.
const SIMULATED_NS: u64 = 100 * MS;

/// What one policy achieved under the comparison's workload.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Figures {
    read_p50_ms: f64,
    write_p50_ms: f64,
    throughput_per_s: f64,
}

type Metric = (&'static str, fn(&Figures) -> f64);

const THROUGHPUT: Metric = ("ops/s", |figures| figures.throughput_per_s);
const METRICS: [Metric; 3] = [
    ("read p50 ms", |figures| figures.read_p50_ms),
    ("write p50 ms", |figures| figures.write_p50_ms),
    THROUGHPUT,
];

#[derive(Clone, Debug, Serialize)]
struct Row {
    replication: &'static str,
    figure: &'static str,
    /// The median of `rounds`.
    measured: f64,
    rounds: Vec<f64>,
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
    probes: Probes,
    rows: Vec<Row>,
}

fn partitioned(replication: &str) -> String {
    format!("{replication} PARTITIONS {PARTITIONS}")
}

/// Starts a cluster with a filled keyspace, and loads it for half of `duration_ns`. A new node is slower, since it still prepares its
/// log and touches its memory for the first time.
fn launch_warm<'a>(
    launcher: &'a dyn Launcher,
    nodes: usize,
    options: &str,
    duration_ns: u64,
) -> Result<Box<dyn Cluster + 'a>> {
    let mut cluster = launcher.launch(nodes as u64, false)?;
    admin::create(&mut *cluster, options)?;
    workload::fill(&mut *cluster)?;
    workload::run(&mut *cluster, workload::mixed(&NODES[..nodes], CLIENTS, 0.5), duration_ns / 2)?;
    Ok(cluster)
}

impl Figures {
    /// Runs the policy with this index in [`REPLICATIONS`] on a new cluster.
    fn of_policy(launcher: &dyn Launcher, policy: usize, duration_ns: u64) -> Result<Figures> {
        let (_, replication, rest) = REPLICATIONS[policy];
        let options = partitioned(&format!("REPLICATION {replication} {rest}"));
        let mut cluster = launch_warm(launcher, NODES.len(), &options, duration_ns)?;
        let mut run =
            |clients| workload::run(&mut *cluster, workload::mixed(&NODES, clients, 0.5), duration_ns);
        let light = run(NODES.len())?;
        let heavy = run(CLIENTS)?;
        let median_ms = |command| light.counted().filter(&|sample| sample.word(0) == command).latency_ms(0.5);
        Ok(Figures {
            read_p50_ms: median_ms("GET"),
            write_p50_ms: median_ms("SET"),
            throughput_per_s: heavy.per_second(),
        })
    }

    /// The simulated figures of each policy.
    fn simulate(model: Model) -> Result<Vec<Figures>> {
        let simulator = Simulator { model, seed: 1 };
        let run = |policy| Figures::of_policy(&simulator, policy, SIMULATED_NS);
        in_parallel(REPLICATIONS.len(), &run).into_iter().collect()
    }
}

/// All that is measured on real nodes.
struct Measurements {
    /// One for each round.
    probes: Vec<Probes>,
    /// For each policy, one for each round.
    policies: [Vec<Figures>; REPLICATIONS.len()],
}

impl Measurements {
    /// Each round has the probes and all policies, and begins with another policy. So a slow minute of the machine affects all alike.
    fn take(launcher: &dyn Launcher, progress: &dyn Fn(&str)) -> Result<Measurements> {
        let mut measurements = Measurements { probes: Vec::new(), policies: Default::default() };
        for round in 0..ROUNDS {
            progress(&format!("measuring round {} of {ROUNDS}", round + 1));
            measurements.probes.push(Probes::run(launcher, MEASURED_NS)?);
            for turn in 0..REPLICATIONS.len() {
                let policy = (round + turn) % REPLICATIONS.len();
                measurements.policies[policy].push(Figures::of_policy(launcher, policy, MEASURED_NS)?);
            }
        }
        Ok(measurements)
    }
}

impl Calibration {
    /// Runs the comparison's workload on real processes and in the simulator. None of these runs is used for the fit.
    ///
    /// # Errors
    /// A cluster did not start or serve.
    pub fn run(launcher: &dyn Launcher, progress: &dyn Fn(&str)) -> Result<Calibration> {
        let measurements = Measurements::take(launcher, progress)?;

        progress("fitting the costs");
        let probes = Probes::median(&measurements.probes);
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let fitted = fit::fit(&probes, cores)?;

        progress("simulating the policies");
        let built_in = Model::default();
        let with_built_in = Figures::simulate(built_in)?;
        let with_fitted = Figures::simulate(fitted)?;

        let mut rows = Vec::new();
        for (policy, (replication, _, _)) in REPLICATIONS.into_iter().enumerate() {
            for (figure, of) in METRICS {
                let rounds: Vec<f64> = measurements.policies[policy].iter().map(of).collect();
                let measured = median(&rounds);
                let simulated = of(&with_built_in[policy]);
                let simulated_fitted = of(&with_fitted[policy]);
                rows.push(Row {
                    replication,
                    figure,
                    measured,
                    rounds,
                    simulated,
                    error_percent: 100.0 * (simulated / measured - 1.0),
                    simulated_fitted,
                    fitted_error_percent: 100.0 * (simulated_fitted / measured - 1.0),
                });
            }
        }
        Ok(Calibration { built_in, fitted, probes, rows })
    }

    /// The policies by falling throughput.
    fn order(&self, throughput: fn(&Row) -> f64) -> String {
        let mut rows: Vec<&Row> = self.rows.iter().filter(|row| row.figure == THROUGHPUT.0).collect();
        rows.sort_by(|one, other| throughput(other).total_cmp(&throughput(one)));
        rows.iter().map(|row| row.replication).collect::<Vec<_>>().join(", ")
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
        notes.push(format!("Fastest first, measured: {}.", self.order(|row| row.measured)));
        notes.push(format!("Fastest first, fitted:   {}.", self.order(|row| row.simulated_fitted)));
        notes.push(format!("Built in: {:?}", self.built_in));
        notes.push(format!("Fitted:   {:?}", self.fitted));
        notes.push("Built in, each node has its own core and disk. Fitted, the nodes and clients share this machine's.".to_owned());
        Table {
            caption: "The simulator against three real processes, with its built-in costs and with costs fitted to this machine.".to_owned(),
            header: vec!["replication", "figure", "measured", "simulated\nbuilt in", "error %", "simulated\nfitted", "error %"],
            text_columns: 2,
            rows: self.rows.iter().map(cells).collect(),
            notes,
        }
    }
}
