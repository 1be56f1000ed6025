//! Progress on standard error: a bar on a terminal, otherwise a line now and then.

use std::time::Duration;

use indicatif::{HumanBytes, ProgressBar, ProgressStyle};

use crate::host::Instant;
use crate::output::{counted, note, progress_bar};

const LINE_INTERVAL: Duration = Duration::from_secs(2);

pub struct Progress {
    bar: ProgressBar,
    label: &'static str,
    total: u64,
    amount: fn(u64) -> String,
    next_line: Instant,
}

impl Progress {
    pub fn keys(label: &'static str, total: u64) -> Progress {
        Progress::new(label, total, |keys| counted(keys, "key"))
    }

    pub fn bytes(label: &'static str, total: u64) -> Progress {
        Progress::new(label, total, |bytes| HumanBytes(bytes).to_string())
    }

    pub fn files(label: &'static str, total: u64) -> Progress {
        Progress::new(label, total, |files| counted(files, "file"))
    }

    fn new(label: &'static str, total: u64, amount: fn(u64) -> String) -> Progress {
        let style = ProgressStyle::with_template("{msg} {wide_bar} {eta}").expect("the template is valid");
        let bar = progress_bar(|| ProgressBar::new(total).with_style(style));
        let mut progress = Progress { bar, label, total, amount, next_line: Instant::now() };
        progress.set(0);
        progress
    }

    pub fn set(&mut self, done: u64) {
        let percent = (done * 100).checked_div(self.total).unwrap_or(100);
        let line = || format!("{}: {percent}% of {}", self.label, (self.amount)(self.total));
        if !self.bar.is_hidden() {
            self.bar.set_position(done);
            self.bar.set_message(line());
        } else if Instant::now() >= self.next_line {
            note(line());
            self.next_line = Instant::now() + LINE_INTERVAL;
        }
    }
}
