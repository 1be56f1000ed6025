//! `keypact import --config` and `--acl`: carries over Redis's settings and users, and lists what has no counterpart.
//!
//! All files are read before anything changes. Settings come first and the operator's own user last, so that an import that stops
//! early can be repeated with the same credentials.
//!
//! `keypact redis-server` applies the same translation to its own node, through [`Startup`].

mod arguments;
mod files;
mod names;
mod refusals;
mod report;
mod sentinel;
mod settings;
mod startup;
mod users;

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use keypact_client::Value;

use crate::connect::Connect;
use crate::failure::Failure;
use crate::probe::Channel;
pub(crate) use arguments::Directives;
use report::Report;
pub(crate) use settings::counterpart;
pub(crate) use startup::{Persistence, Startup};
pub(crate) use users::is_initial_user;

const HEADING: &str = "Settings and users, instead of keys";
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args)]
#[command(group = ArgGroup::new("files").multiple(true).conflicts_with_all(["follow", "compare"]))]
pub(crate) struct Flags {
    /// Carry over the settings and users of a redis.conf or valkey.conf, and list what does not apply; for a sentinel.conf, only list
    #[arg(long, value_name = "FILE", group = "files", help_heading = HEADING)]
    config: Option<PathBuf>,
    /// Carry over the users of an ACL file; takes the place of the configuration's `aclfile`
    #[arg(long, value_name = "FILE", group = "files", help_heading = HEADING)]
    acl: Option<PathBuf>,
    /// Only list what would be carried over
    #[arg(long, requires = "files", conflicts_with = "source", help_heading = HEADING)]
    dry_run: bool,
    /// Carry over users that need no password, even into a cluster that requires one
    #[arg(long, requires = "files", conflicts_with = "source", help_heading = HEADING)]
    allow_no_password: bool,
}

impl Flags {
    /// With `replace`, existing users of the same name are overwritten.
    pub(crate) fn import(&self, connect: &Connect, replace: bool, json: bool) -> Result<(), Failure> {
        let unchanged = |text: String| Failure::cannot(format!("{text}; nothing was changed"));
        let directives = files::read(self.config.as_deref(), self.acl.as_deref()).map_err(unchanged)?;
        let mut report = Report::new(self.dry_run);
        if sentinel::is_of_a_sentinel(&directives) {
            sentinel::list(&directives, &mut report);
            return report.print(json);
        }
        let definitions = users::definitions(&directives).map_err(unchanged)?;
        let connection = connect.open(REPLY_TIMEOUT).map_err(|failure| unchanged(failure.text))?;
        let mut target = Target { connection: connection.into(), is_dry_run: self.dry_run };
        let allows_open_users = self.allow_no_password || connect.anonymous().open(REPLY_TIMEOUT).is_ok();
        let policy = users::Policy { replace, allows_open_users, credentials: connect.credentials()? };
        let done = settings::carry_over(&directives, connect, &mut target, &mut report)
            .and_then(|()| users::carry_over(definitions, &policy, &mut target, &mut report));
        let failed = report.failed();
        report.print(json)?;
        done?;
        match failed {
            0 => Ok(()),
            failed => Err(Failure::wrong(format!("{failed} not carried over; see above"))),
        }
    }
}

/// A connection to one node.
struct Target {
    connection: Channel,
    is_dry_run: bool,
}

impl Target {
    /// The outer error is a failure of the connection, the inner one an error reply.
    fn call(&mut self, command: &[&[u8]]) -> Result<Result<Value, String>, Failure> {
        match self.connection.call(command) {
            Ok(Value::Error(error)) => Ok(Err(error.to_string())),
            Ok(value) => Ok(Ok(value)),
            Err(error) => Err(Failure::cannot(format!("{error}; the import is incomplete, so run it again"))),
        }
    }

    /// As [`Target::call`], except in a dry run.
    fn change(&mut self, command: &[&[u8]]) -> Result<Result<(), String>, Failure> {
        if self.is_dry_run { Ok(Ok(())) } else { Ok(self.call(command)?.map(drop)) }
    }
}
