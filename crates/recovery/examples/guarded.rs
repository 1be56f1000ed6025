//! An idempotent counter and a client with retries and a breaker. Replies get lost and the service has an
//! outage, yet no call counts twice. Run `cargo run -p keypact-recovery --example guarded`.

use std::net::UdpSocket;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};
use std::{env, process, thread};

use keypact_recovery::circuit_breaker::{Config, SharedBreaker, WindowKind};
use keypact_recovery::idempotency::{self, Begun, FileStore, Fingerprint, Once, Ticket, Token};
use keypact_recovery::retry::{Budget, BudgetConfig, Failure, Policy};
use keypact_recovery::{MILLISECOND_NS, SECOND_NS};

type Error = Box<dyn std::error::Error + Send + Sync>;

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

/// Counts each token once, dropping every fifth reply and all requests from 0.3 s to 1 s. Returns the total.
fn serve(socket: &UdpSocket, path: &Path) -> Result<usize, Error> {
    let ((store, records), mut counted) = (FileStore::open(path)?, 0);
    let mut once = Once::recover(idempotency::Config::default(), store, records, |_| counted += 1);
    println!("{counted} calls were counted before");
    let (begun, mut request) = (Instant::now(), [0; 16]);
    for number in 1_u64.. {
        let (length, from) = socket.recv_from(&mut request)?;
        if length < request.len() {
            break;
        }
        if (300..1_000).contains(&begun.elapsed().as_millis()) {
            continue;
        }
        let ticket = Ticket::Free(Token(u128::from_le_bytes(request)));
        if once.begin(ticket, Fingerprint::of(&[b"count"]), (), now_ms())? == Begun::New {
            // The effect and the answer form one record, which is durable before the reply.
            once.commit(Some(ticket), None, b"one more".to_vec())?;
            counted += 1;
        }
        if !number.is_multiple_of(5) {
            socket.send_to(&request, from)?;
        }
    }
    Ok(counted)
}

/// Makes one attempt, skipping late replies to earlier requests.
fn ask(service: &UdpSocket, token: Token) -> Result<(), &'static str> {
    let (question, mut answer) = (token.0.to_le_bytes(), [0; 16]);
    service.send(&question).map_err(|_| "not sent")?;
    while answer != question {
        service.recv(&mut answer).map_err(|_| "no answer")?;
    }
    Ok(())
}

fn main() -> Result<(), Error> {
    let (service, client) = (UdpSocket::bind("127.0.0.1:0")?, UdpSocket::bind("127.0.0.1:0")?);
    client.connect(service.local_addr()?)?;
    client.set_read_timeout(Some(Duration::from_millis(20)))?;
    let serving = thread::spawn(move || serve(&service, &env::temp_dir().join("keypact-guarded.ledger")));

    let epoch = Instant::now();
    let now = || epoch.elapsed().as_nanos() as u64;
    let mut seed = u64::from(process::id());
    let mut random = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        seed
    };
    let policy = Policy { base_ns: 10 * MILLISECOND_NS, max_ns: 50 * MILLISECOND_NS, ..Policy::default() };
    let (mut budget, mut answered) =
        (Budget::new(BudgetConfig { minimum_per_s: 20, ..BudgetConfig::default() }, now()), 0);
    let window = WindowKind::Count { calls: 10 };
    let breaker = SharedBreaker::new(Config {
        window,
        minimum_calls: 4,
        cool_down_ns: SECOND_NS / 5,
        ..Config::default()
    })?;
    for number in 0..60 {
        budget.first_try();
        let (token, mut retry) = (Token::new(now_ms(), random().into()), policy.begin(true, now));
        let ended = loop {
            let Err(failure) = breaker.call(|| ask(&client, token)) else { break "answered".to_string() };
            match retry.failed(Failure::Uncertain, Some(&mut budget), now, random()) {
                Ok(wait_ns) => thread::sleep(Duration::from_nanos(wait_ns)),
                Err(why) => break format!("{failure}; {why}"),
            }
        };
        answered += u64::from(ended == "answered");
        let state = breaker.with(|breaker, _| breaker.state());
        println!("{:>5} ms  {number:>3}  {state}  {ended}", epoch.elapsed().as_millis());
        thread::sleep(Duration::from_millis(20));
    }
    client.send(b"end")?;
    let counted = serving.join().map_err(|_| "the service panicked")??;
    println!("{answered} of 60 calls were answered; the service has counted {counted}, with those before");
    Ok(())
}
