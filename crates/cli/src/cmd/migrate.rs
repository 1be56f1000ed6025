//! `keypact import` and `keypact export`.

use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use keypact_migrate::copy::{self, Source};
use keypact_migrate::finish::FinishRequest;
use keypact_migrate::secrets::percent_decode;
use keypact_migrate::server::Server;
use keypact_migrate::unsupported::Unsupported;
use keypact_migrate::{export, import};

use super::feed_offer::FeedFlags;
use crate::connect::{Connect, Credentials};
use crate::failure::Failure;
use crate::output::{agreeing, counted, grouped, note, say, say_json};
use crate::tls::tls_config;
use crate::variables::{self, Protection};
use crate::{address, redis_config, signals};

const IMPORT_HELP: &str = "\
Examples:
  keypact import --follow redis://old-host:6379     copy, then apply its writes until Ctrl-C
  keypact import --compare redis://old-host:6379
  keypact import redis://old-host:6379 --port 7001
  keypact import redis://old-host:6379/3            only database 3
  keypact import dump.rdb.gz --replace
  keypact import /var/lib/redis/appendonlydir
  redis-cli -h old-host --rdb - | keypact import -
  keypact import --config redis.conf --acl users.acl

Without --follow, stop writes to a running source first: it is read key by key.

Exit codes: 0 all copied; 1 some keys were not copied, each named on standard error; 2 stopped early.
With --follow: 0 caught up after Ctrl-C; 1 could not catch up, or Keypact evicted or cannot hold keys; 2 failed; 130 stopped. Run it again after 2 or 130.
With --compare: 0 equal; 1 different; 2 failed; 3 equal, except keys that kept changing.";

const EXPORT_HELP: &str = "\
Examples:
  keypact export redis://new-host:6379 --port 7001
  keypact export --follow redis://standby:6379      copy, then apply every change until Ctrl-C
  keypact export --follow --enable-feed=256mb redis://standby:7001
  keypact export --follow --service redis://standby:6379      a signal only pauses it
  keypact export --promote redis://standby:6379     make it usable after the source is lost

Without --follow, stop writes to the cluster first: it is read key by key.

Exit codes: 0 all copied; 1 some keys were not copied, each named on standard error; 2 stopped early.
With --follow: 0 caught up after Ctrl-C or SIGTERM; 1 could not catch up, or the target cannot hold some keys; 2 failed; 130 stopped. Run it again to resume.
Keyspaces without a feed, such as gossip, are copied periodically and after Ctrl-C. With --json, lag_ms covers all keyspaces, feed_lag_ms and lag_bytes those with a feed, and copied_keyspaces names the others.
With --promote: 0 done; 1 done, but the copy was incomplete; 2 failed.";

/// Copy all keys and functions from a running Redis or Valkey, or from its files
#[derive(Args)]
#[command(after_help = IMPORT_HELP)]
// Here, `--config` is the configuration of Redis.
#[command(mut_arg("node_config", |config| config.long("node-config")))]
pub(crate) struct Import {
    /// HOST:PORT, a redis:// or rediss:// URL, an RDB or append-only file, a directory with those, or - for standard input
    #[arg(required_unless_present = "files", conflicts_with = "files")]
    source: Option<PathBuf>,
    #[command(flatten)]
    configuration: redis_config::Flags,
    /// After the copy, apply the source's writes until Ctrl-C; with --replace, first delete the target's keys
    #[arg(long, conflicts_with = "files")]
    follow: bool,
    /// Follow by SCAN and keyspace events even if the source allows PSYNC
    #[arg(long, requires = "follow", conflicts_with_all = ["compare", "files"])]
    scan: bool,
    /// Copy nothing, and compare both sides key by key
    #[arg(long, conflicts_with_all = ["follow", "replace", "files", "allow_missing"])]
    compare: bool,
    #[command(flatten)]
    shared: Shared,
}

/// Copy all keys and functions to a running Redis, Valkey or Keypact
#[derive(Args)]
#[command(after_help = EXPORT_HELP)]
pub(crate) struct Export {
    /// HOST:PORT, or a redis:// or rediss:// URL
    target: String,
    /// After the copy, apply the cluster's changes until Ctrl-C; with --replace, first delete the target's keys
    #[arg(long)]
    follow: bool,
    /// With --follow, let Ctrl-C and SIGTERM only catch up and pause: the target stays a standby until --promote
    #[arg(long, requires = "follow")]
    service: bool,
    /// End following for good, and let the target's keys expire; needs only the target
    #[arg(long, conflicts_with_all = ["follow", "replace", "enable_feed"])]
    promote: bool,
    #[command(flatten)]
    offer: FeedFlags,
    #[command(flatten)]
    shared: Shared,
}

#[derive(Args)]
struct Shared {
    /// Allow a target that holds data, and overwrite keys and libraries of the same name
    #[arg(long)]
    replace: bool,
    /// Count the copy as complete although the target cannot hold these types: json, bloom, suggestions, other (arrays and other modules)
    #[arg(long, value_name = "TYPE,..", value_delimiter = ',', value_parser = Unsupported::parse_type)]
    allow_missing: Vec<Unsupported>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// Password of the Redis server, unless its URL has one
    #[arg(long, env = "KEYPACT_REDIS_PASSWORD", hide_env_values = true, value_name = "PASSWORD")]
    redis_password: Option<String>,
    /// CA certificates for TLS to the Redis server, or the server's own certificate, PEM [default: the system's]
    #[arg(long, value_name = "FILE")]
    redis_cacert: Option<PathBuf>,
    /// Client certificate for the Redis server, PEM
    #[arg(long, value_name = "FILE", requires = "redis_key")]
    redis_cert: Option<PathBuf>,
    /// Private key of that certificate, PEM
    #[arg(long, value_name = "FILE", requires = "redis_cert")]
    redis_key: Option<PathBuf>,
    #[command(flatten)]
    connect: Connect,
}

impl Import {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let Some(path) = self.source else {
            return self.configuration.import(&self.shared.connect, self.shared.replace, self.shared.json);
        };
        let is_address = |text: &&str| text.contains("://") || (text.contains(':') && !text.contains('/'));
        let source = match path.to_str().filter(is_address) {
            Some(url) if !path.exists() => Source::Server(self.shared.redis(url)?),
            _ => Source::File(path),
        };
        let target = self.shared.connect.server()?;
        let Shared { replace, json, .. } = self.shared;
        match source {
            Source::Server(source) if self.follow => {
                let (database, scan) = (source.database, self.scan);
                let request = FinishRequest::default();
                finish_at_signal(request.clone(), &["SIGINT"], "without catching up", import::UNFINISHED)?;
                let allowed_missing = self.shared.allow_missing;
                let options =
                    import::Options { source, target, database, replace, scan, allowed_missing, json };
                import::follow(options, request)
            }
            Source::Server(source) if self.compare => compare(&source, &target, json),
            Source::File(_) if self.follow || self.compare => Err(Failure::cannot(
                "--follow and --compare need a running server: HOST:PORT or redis://HOST",
            )),
            source => self.shared.copy(&source, target),
        }
    }
}

/// Makes the request at the first of the `finishing` signals. Any other signal, or a second one, ends the process.
fn finish_at_signal(
    request: FinishRequest,
    finishing: &'static [&'static str],
    when: &'static str,
    advice: &'static str,
) -> Result<(), Failure> {
    signals::watch(move |signal| {
        if !finishing.contains(&signal) || !request.make() {
            note(format!("stopped by {signal} {when}. {advice}"));
            std::process::exit(Failure::interrupted().code.into());
        }
        note("catching up; press Ctrl-C again to stop at once");
    })
}

fn compare(source: &Server, target: &Server, json: bool) -> Result<(), Failure> {
    let result =
        keypact_migrate::compare::compare(source, target, source.database).map_err(Failure::cannot)?;
    let (keys, libraries) = (counted(result.keys, "key"), counted(result.libraries, "function library"));
    let different =
        format!("{} {}", grouped(result.different), agreeing(result.different, "differs", "differ"));
    let changing = grouped(result.changing);
    if json {
        say_json(&result)?;
    } else {
        say(format!(
            "compared {keys} and {libraries} in {:.1} s: {different}, {changing} kept changing",
            result.seconds
        ));
    }
    match (result.different, result.changing) {
        (0, 0) => Ok(()),
        (0, _) => Err(Failure {
            code: 3,
            text: format!(
                "{} could not be compared while {} written",
                counted(result.changing, "key"),
                agreeing(result.changing, "it is", "they are")
            ),
        }),
        _ => Err(Failure::wrong(format!("{different}; see above"))),
    }
}

impl Export {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let Shared { replace, json, .. } = self.shared;
        if self.promote {
            return export::promote(&self.shared.redis(&self.target)?, &self.shared.allow_missing, json);
        }
        let (source, target) = (self.shared.connect.server()?, self.shared.redis(&self.target)?);
        match self.follow {
            true => export::follow(
                &export::Options {
                    source,
                    target,
                    replace,
                    is_service: self.service,
                    allowed_missing: self.shared.allow_missing,
                    json,
                },
                &self.offer.offer(),
                |request| {
                    finish_at_signal(
                        request,
                        &["SIGINT", "SIGTERM"],
                        "before it had finished",
                        export::UNFINISHED,
                    )
                },
            ),
            false => self.shared.copy(&Source::Server(source), target),
        }
    }
}

/// Splits `/N` or `?db=N` off the end of a URL.
fn split_database(location: &str) -> Result<(&str, Option<u64>), Failure> {
    let (address, rest) = location.split_at(location.find(['/', '?']).unwrap_or(location.len()));
    let rest = rest.trim_matches('/');
    let number = (!rest.is_empty()).then(|| rest.strip_prefix("?db=").unwrap_or(rest));
    let invalid = |_| Failure::cannot("end the URL after the port, or after a database number as in /3");
    Ok((address, number.map(str::parse).transpose().map_err(invalid)?))
}

impl Shared {
    /// Errors never repeat the URL, which may hold a password.
    fn redis(&self, url: &str) -> Result<Server, Failure> {
        let (is_secure, rest) = match url.trim().split_once("://") {
            Some(("redis" | "valkey", rest)) => (false, rest),
            Some(("rediss" | "valkeys", rest)) => (true, rest),
            None if url.contains(':') => (false, url),
            _ => {
                return Err(Failure::cannot(
                    "name a running server as HOST:PORT, redis://HOST or rediss://HOST",
                ));
            }
        };
        let (login, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (location, database) = split_database(location)?;
        let default_port = if location.contains(':') && !location.ends_with(']') { "" } else { ":6379" };
        let (host, port) = address::parse(&format!("{location}{default_port}")).map_err(Failure::cannot)?;
        let (user, password) = match login.split_once(':') {
            Some((user, password)) => (user, Some(percent_decode(password))),
            // As in redis-cli, a lone word is the password.
            None if self.redis_password.is_none() => ("", Some(percent_decode(login))),
            None => (login, self.redis_password.clone()),
        };
        let identity = self.redis_cert.as_deref().zip(self.redis_key.as_deref());
        let is_secure = is_secure || self.redis_cacert.is_some() || identity.is_some();
        if !is_secure {
            variables::allow_without(Protection::RedisTls)?;
        }
        if password.as_ref().is_none_or(String::is_empty) {
            variables::check_anonymous_redis_login()?;
        }
        let tls = is_secure.then(|| tls_config(self.redis_cacert.as_deref(), identity)).transpose()?;
        let credentials = Credentials { user: Some(percent_decode(user)), password, tls };
        Ok(Server::new(vec![format!("{host}:{port}")], credentials, database))
    }

    fn copy(&self, source: &Source, target: Server) -> Result<(), Failure> {
        let started = Instant::now();
        let mut report = copy::copy(source, target, self.replace, &self.allow_missing)?;
        report.seconds = started.elapsed().as_secs_f64();
        let [keys, expired] = [report.keys, report.expired].map(|count| counted(count, "key"));
        let (libraries, failed) = (counted(report.libraries, "function library"), grouped(report.failed));
        if self.json {
            say_json(&report)?;
        } else {
            say(format!("copied {keys} and {libraries} in {:.1} s; {expired} had expired", report.seconds));
        }
        match (report.failed, report.lost) {
            (0, _) => Ok(()),
            (_, 0) => Err(Failure::wrong(format!("{failed} not copied; see above"))),
            (_, lost) => Err(Failure::wrong(format!(
                "{failed} not copied; see above. The target evicted or otherwise lost {} that it had stored: \
                 raise its memory limit, and run this again with --replace",
                counted(lost, "key")
            ))),
        }
    }
}
