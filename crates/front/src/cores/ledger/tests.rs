use super::*;

/// Three cores whose messages arrive at once, unless their receiver is silent.
struct Service {
    ledgers: Vec<Ledger>,
    /// What each process has counted since its last reset.
    commands: [u64; 3],
    is_silent: [bool; 3],
    starts: u64,
}

fn node(core: usize) -> NodeId {
    NodeId(core as u64 + 1)
}

fn ledger(core: usize, start: u64) -> Ledger {
    Ledger::new(node(core), start, Run { started_ns: start, id: format!("run {start}") })
}

fn copy(entry: &Entry) -> Entry {
    postcard::from_bytes(&postcard::to_vec(entry).unwrap()).unwrap()
}

impl Service {
    fn new() -> Service {
        let ledgers = (0..3).map(|core| ledger(core, core as u64)).collect();
        Service { ledgers, commands: [0; 3], is_silent: [false; 3], starts: 3 }
    }

    fn running(&self) -> Vec<usize> {
        (0..3).filter(|core| !self.is_silent[*core]).collect()
    }

    fn deliver(&mut self, from: usize, to: usize, entry: &Entry) {
        let consequences = self.ledgers[to].receive(node(from), copy(entry));
        if consequences.must_reset {
            self.commands[to] = 0;
        }
        if let Some(reply) = consequences.reply {
            self.deliver(to, from, &reply);
        }
    }

    fn broadcast(&mut self, from: usize, entry: &Entry) {
        for to in self.running().into_iter().filter(|to| *to != from) {
            self.deliver(from, to, entry);
        }
    }

    fn report(&mut self, core: usize) -> Entry {
        let mut sheet = Sheet::default();
        sheet.record("commands", Merge::Total, self.commands[core]);
        sheet.record("cpu", Merge::LastingTotal, 5);
        sheet.record("clients", Merge::Sum, 2);
        sheet.record("longest", Merge::Maximum, core as u64);
        sheet.record_names("channels", vec![7, 100 + core as u64]);
        self.ledgers[core].record(sheet)
    }

    fn tick(&mut self, core: usize) {
        let report = self.report(core);
        self.broadcast(core, &report);
    }

    fn restart(&mut self, core: usize) {
        self.starts += 1;
        self.ledgers[core] = ledger(core, self.starts);
        self.commands[core] = 0;
        self.is_silent[core] = false;
    }

    fn reset(&mut self, core: usize) {
        let period = self.ledgers[core].period() + 1;
        self.ledgers[core].advance(period);
        self.commands[core] = 0;
        self.tick(core);
    }

    fn info(&mut self, core: usize) -> HostFigures {
        self.tick(core);
        for sibling in self.running().into_iter().filter(|sibling| *sibling != core) {
            let report = self.report(sibling);
            self.deliver(sibling, core, &report);
        }
        let running = self.running();
        let period = self.ledgers[core].period();
        let (figures, shown) = self.ledgers[core].show(period, |id| running.iter().any(|it| node(*it) == id));
        self.broadcast(core, &shown);
        figures
    }

    fn commands_at(&mut self, core: usize) -> u64 {
        self.info(core).get("commands", Merge::Total)
    }
}

#[test]
fn each_rule_merges_the_cores_that_it_should() {
    let mut service = Service::new();
    service.commands = [1, 20, 300];
    let read = |figures: HostFigures| {
        ["commands", "clients", "longest", "channels"].map(|name| figures.get(name, Merge::Sum))
    };
    assert_eq!(read(service.info(1)), [321, 6, 2, 4]);
    service.is_silent[2] = true;
    assert_eq!(read(service.info(0)), [321, 4, 1, 3]);
}

#[test]
fn the_totals_and_the_run_outlive_every_first_process() {
    let mut service = Service::new();
    for round in 1..=6 {
        let core = round % 3;
        service.commands[core] += 10;
        service.tick(core);
        service.restart(core);
        let figures = service.info(core);
        assert_eq!(figures.get("commands", Merge::Total), 10 * round as u64);
        assert_eq!(figures.run.id, "run 0");
    }
}

#[test]
fn a_restarted_core_learns_the_account_of_one_that_is_down() {
    let mut service = Service::new();
    service.commands = [0, 0, 300];
    service.tick(2);
    service.is_silent[2] = true;
    service.restart(1);
    service.commands[1] = 20;
    assert_eq!(service.commands_at(1), 320);
}

#[test]
fn no_core_shows_less_than_another_that_had_a_later_report() {
    let mut service = Service::new();
    service.tick(2);
    service.commands[2] = 300;
    assert_eq!(service.commands_at(0), 300);
    service.is_silent = [true, false, true];
    assert_eq!(service.commands_at(1), 300);
}

#[test]
fn a_counter_that_falls_at_its_core_goes_on_from_its_total() {
    let mut service = Service::new();
    for (counted, expected) in [(100, 100), (40, 100), (45, 105)] {
        service.commands[0] = counted;
        assert_eq!(service.commands_at(1), expected);
    }
}

#[test]
fn a_reset_reaches_a_core_that_has_missed_it_and_keeps_lasting_counters() {
    let mut service = Service::new();
    service.commands = [1, 20, 300];
    service.info(0);
    service.is_silent[2] = true;
    service.reset(0);
    service.is_silent[2] = false;
    service.tick(2);
    service.commands[1] = 4;
    let figures = service.info(0);
    assert_eq!(figures.get("commands", Merge::Total), 4);
    assert_eq!(figures.get("cpu", Merge::LastingTotal), 15);
    assert_eq!(service.commands[2], 0);
}

#[test]
fn an_info_that_a_reset_overtakes_shows_the_closed_period() {
    let mut service = Service::new();
    service.commands = [1, 20, 0];
    service.tick(0);
    let answer = service.report(1);
    service.ledgers[0].advance(1);
    service.deliver(1, 0, &answer);
    let commands = |(figures, _): (HostFigures, Entry)| figures.get("commands", Merge::Total);
    assert_eq!(commands(service.ledgers[0].show(0, |_| true)), 21);
    assert_eq!(commands(service.ledgers[0].show(1, |_| true)), 0);
}

#[test]
fn the_sum_never_falls_and_never_exceeds_what_was_counted() {
    for seed in 1..200_u64 {
        let mut state = seed;
        let mut draw = |bound: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % bound
        };
        let mut service = Service::new();
        service.info(0);
        let mut counted = 0;
        let mut shown = 0;
        for _ in 0..100 {
            let core = draw(3) as usize;
            let is_only_fault = service.running().len() == 3 || service.is_silent[core];
            match draw(6) {
                0 if is_only_fault => service.is_silent[core] = !service.is_silent[core],
                1 if is_only_fault => {
                    service.restart(core);
                    service.tick(core);
                }
                _ if service.is_silent[core] => {}
                2 => service.tick(core),
                3 => {
                    service.commands[core] += 7;
                    counted += 7;
                }
                _ => {
                    let now = service.commands_at(core);
                    assert!(
                        (shown..=counted).contains(&now),
                        "seed {seed}: {now} after {shown}, of {counted}"
                    );
                    shown = now;
                }
            }
        }
    }
}
