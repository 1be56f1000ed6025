//! Reads one large collection of the source a page at a time.
//!
//! A scan returns every element that stays unchanged meanwhile. The write that changes another one leads to a further copy.

use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use keypact_data::internal::values::{Kind, Named};
use keypact_resp::Value;

use super::elements::{Element, Elements};
use crate::host::channel::sync_channel;
use crate::host::{Instant, thread};
use crate::import::recopy::{self, ATTEMPTS, Dump, EVICTED_PART, Length, Refusal, cannot_copy};
use crate::import::task::{Key, Task};
use crate::link::{Link, Pipeline, bytes, error_in, integer, item, items};
use crate::writer::{LONG_NAME, can_name, fits, too_large};

const PAGE_BYTES: u64 = 128 << 10;
/// A page delays the source's other clients for about a microsecond per element. It takes as long as a round trip, within these bounds,
/// so a nearby source gets short pages, and a distant one few of them.
const PAGE_ELEMENTS: RangeInclusive<u64> = 200..=1_000;
const COMMAND_BYTES: usize = 32 << 10;
/// A field whose deadline is this close may have expired by the target's clock when its hash is measured.
const EXPIRY_MARGIN_MS: i64 = 10_000;

/// A type whose elements have names, with its commands.
#[derive(Clone, Copy, PartialEq)]
struct Scanned {
    kind: Kind,
    named: Named,
}

/// What the last copy of a key has left at the target.
pub(super) struct Mirror {
    scanned: Scanned,
    elements: Elements,
}

impl Mirror {
    pub(super) fn bytes(&self) -> usize {
        self.elements.bytes()
    }
}

/// One reply to a scan, with the deadlines of a hash's fields.
struct Page {
    reply: Value,
    deadlines: Value,
}

impl Page {
    /// `None` if the key has another type.
    fn read(
        link: &mut Link,
        key: &Key,
        scanned: Scanned,
        cursor: &[u8],
        count: u64,
    ) -> io::Result<Option<Page>> {
        link.select(key.0)?;
        let reply = link.call(&[
            scanned.named.scan.as_bytes(),
            &key.1,
            cursor,
            b"COUNT",
            count.to_string().as_bytes(),
        ])?;
        let mut page = Page { reply, deadlines: Value::Null };
        let fields = items(item(&page.reply, 1)).iter().step_by(2).map(bytes);
        if scanned.kind == Kind::Hash && fields.len() > 0 {
            let count = fields.len().to_string();
            let head: [&[u8]; 4] = [b"HPEXPIRETIME", &key.1, b"FIELDS", count.as_bytes()];
            page.deadlines = link.call(&head.into_iter().chain(fields).collect::<Vec<_>>())?;
        }
        let lacks_deadlines =
            |error: &String| error.starts_with("ERR unknown") || error.starts_with("UNSUPPORTED");
        match error_in(&page.reply).or(error_in(&page.deadlines).filter(|error| !lacks_deadlines(error))) {
            Some(error) if error.starts_with("WRONGTYPE") => Ok(None),
            Some(error) => Err(cannot_copy(key, &error)),
            None => Ok(Some(page)),
        }
    }

    /// `None` after the last page.
    fn next_cursor(&self) -> Option<Vec<u8>> {
        Some(bytes(item(&self.reply, 0)).to_vec()).filter(|cursor| !matches!(&cursor[..], b"0" | b""))
    }

    fn elements(&self, scanned: Scanned) -> impl Iterator<Item = Element<'_>> {
        let parts = items(item(&self.reply, 1)).chunks_exact(scanned.kind.commands().width());
        parts.enumerate().filter_map(|(at, parts)| {
            let deadline_ms = match integer(item(&self.deadlines, at)) {
                // The field has gone since the scan.
                Some(-2) => return None,
                reply => reply.filter(|at_ms| *at_ms >= 0),
            };
            Some(Element { name: bytes(&parts[0]), value: parts.get(1).map_or(&[], bytes), deadline_ms })
        })
    }
}

pub(super) struct Paged<'a> {
    task: &'a Task,
    source: &'a mut Link,
    key: &'a Key,
    /// The source's estimate of the key's size.
    size_bytes: u64,
    busy: Duration,
}

impl<'a> Paged<'a> {
    pub(super) fn new(task: &'a Task, source: &'a mut Link, key: &'a Key, size_bytes: u64) -> Paged<'a> {
        Paged { task, source, key, size_bytes, busy: Duration::ZERO }
    }

    /// How long the pages took.
    pub(super) fn busy(&self) -> Duration {
        self.busy
    }

    /// The number of elements, and how many of them make a page.
    fn measure(&mut self, command: &str) -> io::Result<(u64, u64)> {
        let started = Instant::now();
        let length =
            integer(&self.source.call(&[command.as_bytes(), &self.key.1])?).map_or(0, i64::unsigned_abs);
        let most = (started.elapsed().as_micros() as u64).clamp(*PAGE_ELEMENTS.start(), *PAGE_ELEMENTS.end());
        Ok((length, (PAGE_BYTES * length / self.size_bytes).clamp(1, most)))
    }

    /// `None` if the list must be dumped instead.
    ///
    /// A write shifts the indexes, so pages can miss elements. The next copy repairs that, but the last one must be right.
    pub(super) fn read_list(&mut self) -> io::Result<Option<Dump>> {
        let (started, name) = (Instant::now(), &self.key.1[..]);
        let is_watched = error_in(&self.source.call(&[b"WATCH", name])?).is_none();
        let ((length, count), mut elements, mut is_list) = (self.measure("LLEN")?, Vec::new(), true);
        for first in (0..length).step_by(count as usize) {
            let [first, last] = [first, first + count - 1].map(|index| index.to_string());
            match self.source.call(&[b"LRANGE", name, first.as_bytes(), last.as_bytes()])? {
                Value::Array(page) => elements.extend(page),
                _ => is_list = false,
            }
        }
        let deadline_ms = recopy::deadline_of(self.source, self.key)?;
        let mut empty = Pipeline::default();
        empty.push(&[b"MULTI"]);
        empty.push(&[b"EXEC"]);
        let is_unchanged = matches!(self.source.exchange(&empty)?[1], Value::Array(_)) && is_watched;
        self.busy += started.elapsed();
        let is_usable = is_list && !elements.is_empty() && (is_unchanged || !self.task.request.is_made());
        Ok(is_usable.then(|| Dump::of_list(self.key.clone(), deadline_ms, elements)))
    }

    /// Writes the differences to the target. `None` if the key must be dumped instead.
    pub(super) fn mirror(
        &mut self,
        type_name: &[u8],
        known: Option<Mirror>,
        target: &mut Link,
        max_argument_bytes: usize,
    ) -> io::Result<Option<Mirror>> {
        let with_commands = |kind: Kind| Some(Scanned { kind, named: kind.commands().named()? });
        let Some(scanned) = Kind::from_name(type_name).and_then(with_commands) else { return Ok(None) };
        if !can_name(&self.key.1, max_argument_bytes) {
            return Err(Refusal::too_large(self.key, LONG_NAME).into());
        }
        let (task, key, count) = (self.task, self.key, self.measure(scanned.kind.commands().length)?.1);
        let mut known = known.filter(|known| known.scanned == scanned).map(|known| known.elements);
        for attempt in 0..ATTEMPTS {
            let mut elements = match known.take() {
                Some(elements) => elements,
                None => task.retry(|| read_target(target, key, scanned, count))?,
            };
            if !self.pass(scanned, count, &mut elements, target, max_argument_bytes)? {
                return Ok(None);
            }
            let target_ms = task.retry(|| target.now_ms())?;
            let expected = elements.lengths_until(target_ms.map_or(i64::MAX - 1, |ms| ms + EXPIRY_MARGIN_MS));
            match task
                .retry(|| recopy::await_length(target, key, scanned.kind.commands().length, &expected))?
            {
                Length::Whole => return Ok(Some(Mirror { scanned, elements })),
                // At the first attempt it may have expired long ago, by a deadline that the source has since extended.
                Length::Missing if attempt > 0 => {
                    return Ok(Some(Mirror { scanned, elements: Elements::default() }));
                }
                Length::Missing | Length::Wrong => {}
            }
        }
        Err(cannot_copy(key, EVICTED_PART))
    }

    /// Returns `false` if the key has changed its type.
    fn pass(
        &mut self,
        scanned: Scanned,
        count: u64,
        elements: &mut Elements,
        target: &mut Link,
        max_argument_bytes: usize,
    ) -> io::Result<bool> {
        let (task, key, started) = (self.task, self.key, Instant::now());
        let mut commands = Pipeline::default();
        let has_type = scan(self.source, key, scanned, count, |page| {
            task.check_cancelled()?;
            let changed: Vec<_> =
                page.elements(scanned).filter(|element| elements.observe(element)).collect();
            let sizes = |element: &Element<'_>| [key.1.len(), element.name.len(), element.value.len()];
            if !changed.iter().all(|element| fits(sizes(element).into_iter(), max_argument_bytes)) {
                return Err(Refusal::too_large(key, &too_large(max_argument_bytes)).into());
            }
            add(&mut commands, scanned, &key.1, &changed);
            send_if_full(task, target, key, &mut commands)
        })?;
        self.busy += started.elapsed();
        if !has_type {
            return Ok(false);
        }
        for names in elements.end_pass().chunks(count as usize) {
            let head = [scanned.named.remove.as_bytes(), &key.1];
            commands.push(&head.into_iter().chain(names.iter().map(Vec::as_slice)).collect::<Vec<_>>());
            send_if_full(task, target, key, &mut commands)?;
        }
        match recopy::deadline_of(self.source, key)? {
            Some(at_ms) => commands.push(&[b"PEXPIREAT", &key.1, at_ms.to_string().as_bytes()]),
            None => commands.push(&[b"PERSIST", &key.1]),
        }
        send(task, target, key, &commands).map(|()| true)
    }
}

/// Passes each page to `visit`, while the next is being read. Returns `false` if the key has another type.
fn scan(
    link: &mut Link,
    key: &Key,
    scanned: Scanned,
    count: u64,
    mut visit: impl FnMut(&Page) -> io::Result<()>,
) -> io::Result<bool> {
    let (sender, pages) = sync_channel(1);
    let read = move || {
        let mut cursor = Some(b"0".to_vec());
        while let Some(at) = cursor {
            let Some(page) = Page::read(link, key, scanned, &at, count)? else { return Ok(false) };
            cursor = page.next_cursor();
            if sender.send(page).is_err() {
                break;
            }
        }
        Ok(true)
    };
    thread::scope(|scope| {
        let reader = scope.spawn(read);
        let visited = { pages }.try_for_each(|page| visit(&page));
        visited.and(reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// The target's elements. A key of another type is deleted.
fn read_target(target: &mut Link, key: &Key, scanned: Scanned, count: u64) -> io::Result<Elements> {
    let mut elements = Elements::default();
    let observe = |page: &Page| {
        page.elements(scanned).for_each(|element| _ = elements.observe(&element));
        Ok(())
    };
    if !scan(target, key, scanned, count, observe)? {
        return target.require(&[b"UNLINK", &key.1]).map(|_| Elements::default());
    }
    elements.end_pass();
    Ok(elements)
}

fn add(commands: &mut Pipeline, scanned: Scanned, key: &[u8], elements: &[Element<'_>]) {
    let (mut arguments, mut total) = (vec![scanned.kind.commands().add.as_bytes(), key], 0);
    for (at, Element { name, value, .. }) in elements.iter().enumerate() {
        arguments.extend(scanned.kind.commands().element(*name, *value));
        total += name.len() + value.len();
        let next = elements.get(at + 1).map(|next| next.name.len() + next.value.len());
        if next.is_none_or(|next| total + next > COMMAND_BYTES) {
            commands.push(&arguments);
            arguments.truncate(2);
            total = 0;
        }
    }
    // `HSET` has removed the earlier deadlines.
    for Element { name, deadline_ms, .. } in elements {
        if let Some(at_ms) = deadline_ms {
            commands.push(&[b"HPEXPIREAT", key, at_ms.to_string().as_bytes(), b"FIELDS", b"1", name]);
        }
    }
}

fn send_if_full(task: &Task, target: &mut Link, key: &Key, commands: &mut Pipeline) -> io::Result<()> {
    match commands.bytes.len() as u64 >= 4 * PAGE_BYTES {
        true => send(task, target, key, &std::mem::take(commands)),
        false => Ok(()),
    }
}

/// All of these commands can be repeated.
fn send(task: &Task, target: &mut Link, key: &Key, commands: &Pipeline) -> io::Result<()> {
    let replies = task.retry(|| target.select(key.0).and_then(|()| target.exchange(commands)))?;
    replies.iter().find_map(error_in).map_or(Ok(()), |error| Err(cannot_copy(key, &error)))
}
