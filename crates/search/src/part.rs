//! One partition's part of a query: the internal command that asks for it, and its answer.
//!
//! ```text
//! search-part   definition id u64, purpose u8, [allowance u64, [6 u8]]   input   packed key patterns   the client's command
//! ```
//! The input is the merged [statistics](crate::query::statistics), or the packed keys to fetch. The allowance needs cluster version 5. It limits the bytes of
//! fields that come with ranked rows, and asks for the size of the answer. The last byte selects the [format](Format) of version 6.

use keypact_data::containment::contain;
use keypact_data::internal::containers::{packed, u64_at};
use keypact_data::internal::handlers::*;
use keypact_data::internal::indexing::{self, Moment};
use keypact_data::{Command, Partition};

use crate::aggregate::Aggregation;
use crate::aggregate::deferral::Deferral;
use crate::aggregate::ranking::Ranking;
use crate::definition::Definition;
use crate::format::Format;
use crate::hits::{Search, Shown};
use crate::hybrid::Hybrid;
use crate::index::Index;
use crate::query::Query;
use crate::reader::{DOCUMENT_NS, OUT_OF_TIME, Reader};
use crate::source::Locator;
use crate::words::Fallible;
use crate::{Account, info, rows, tag_values};

/// `FT.DROPINDEX DD` deletes so many keys of each partition in one round.
pub(crate) const KEYS_PER_ROUND: usize = 2_048;
const JOB_NS_MAX: usize = 60_000_000_000;
/// The size of a longer command alone sends it to a worker.
const INSPECTED_BYTES_MAX: usize = 256 << 10;
const ALLOWANCE_OFFSET: usize = 9;
const VERSION_OFFSET: usize = 17;

/// What a part asks for. It is sent by its number.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Statistics,
    Rows,
    /// The rows of the only partition.
    AllRows,
    Info,
    Keys,
    /// The rows of given keys. It needs cluster version 5.
    Fetch,
    /// The distinct tags of a field. It needs cluster version 5.
    TagValues = 6,
    /// The ordered keys for a new cursor. It needs cluster version 5.
    Ranking = 7,
    /// The rows for some of those keys.
    CursorRows = 8,
}

/// A parsed `FT.SEARCH`, `FT.AGGREGATE` or `FT.HYBRID`.
pub(crate) enum Request {
    Search(Search),
    Aggregation(Aggregation),
    Hybrid(Hybrid),
}

impl Request {
    pub(crate) fn parse(
        command: &Command,
        definition: &Definition,
        format: Format,
        account: &Account,
    ) -> Fallible<Request> {
        definition.load_dictionary();
        // This covers copies and lists of the arguments. The parsers charge for what can be much larger than its text.
        account.add(2 * command.encoded_len() + 96 * command.arguments().len())?;
        match command.spec().name {
            "ft.search" | "ft.explain" | "ft.explaincli" => {
                Search::parse(command, definition, format, account).map(Request::Search)
            }
            "ft.aggregate" => {
                Aggregation::parse(command, definition, format, account).map(Request::Aggregation)
            }
            "ft.hybrid" => Hybrid::parse(command, definition, format, account).map(Request::Hybrid),
            _ => Err(MALFORMED),
        }
    }

    /// The estimated time of [`Request::parse`]. Each word is looked up in each text field.
    pub(crate) fn parse_ns(command: &Command, definition: &Definition) -> usize {
        let query_bytes = match command.spec().name {
            "ft.hybrid" => command.encoded_len(),
            _ => command.argument(2).map_or(0, <[u8]>::len),
        };
        let paths_ns = if definition.is_on_hashes() || command.encoded_len() > INSPECTED_BYTES_MAX {
            0
        } else {
            command.arguments().iter().map(Locator::compile_ns).sum()
        };
        10 * command.encoded_len()
            + paths_ns
            + definition.dictionary_ns() as usize
            + 10 * (4 + definition.fields.len()) * query_bytes
    }

    pub(crate) fn query(&self) -> &Query {
        let (Request::Search(Search { query, .. })
        | Request::Aggregation(Aggregation { query, .. })
        | Request::Hybrid(Hybrid { query, .. })) = self;
        query
    }

    pub(crate) fn deferral(&self) -> Option<Deferral<'_>> {
        match self {
            Request::Search(_) => None,
            Request::Aggregation(aggregation) => aggregation.deferral(),
            Request::Hybrid(hybrid) => hybrid.deferral(),
        }
    }

    pub(crate) fn needs_statistics(&self) -> bool {
        self.query().is_ranked()
            && match self {
                Request::Search(search) => search.needs_scores(),
                Request::Aggregation(aggregation) => aggregation.needs_scores(),
                Request::Hybrid(_) => true,
            }
    }
}

pub(crate) fn encode(
    command: &Command,
    definition: &Definition,
    purpose: Purpose,
    input: &[u8],
    format: Format,
    allowance_bytes: usize,
) -> Command {
    let mut header = [&definition.id().to_be_bytes()[..], &[purpose as u8]].concat();
    if format >= Format::Version5 {
        header.extend((allowance_bytes as u64).to_be_bytes());
    }
    if format >= Format::Version6 {
        header.push(6);
    }
    let restricted = definition.restriction(command);
    let mut patterns = Vec::new();
    restricted
        .unwrap_or_else(|| vec![b"*".to_vec()])
        .iter()
        .for_each(|pattern| packed::push(&mut patterns, (pattern, &[])));
    indexing::part([&header, input, &patterns, &command.to_bytes()])
}

fn purpose_of(part: &Command) -> Option<Purpose> {
    let all = [
        Purpose::Statistics,
        Purpose::Rows,
        Purpose::AllRows,
        Purpose::Info,
        Purpose::Keys,
        Purpose::Fetch,
        Purpose::TagValues,
        Purpose::Ranking,
        Purpose::CursorRows,
    ];
    all.into_iter().find(|purpose| argument(part.arguments(), 1).get(8) == Some(&(*purpose as u8)))
}

/// The id of the definition that a part was made for, and whether it needs the complete index. `FT.INFO` reports on one that is being built.
pub fn index_of_part(part: &Command) -> (u64, bool) {
    (u64_at(argument(part.arguments(), 1), 0), purpose_of(part) != Some(Purpose::Info))
}

/// A part, with all that its answer needs from the partition.
pub struct Question {
    part: Command,
    moment: Moment,
    account: Account,
}

impl Question {
    /// Returns `None` if the partition is giving keys away, so that the query must be routed again.
    pub fn new(partition: &Partition, wall_ms: u64, part: &Command) -> Option<Question> {
        let (index, _) = index_of_part(part);
        let moment = Moment::of(partition, index, wall_ms, part)?;
        Some(Question { part: part.clone(), moment, account: Account::private(usize::MAX) })
    }

    /// Limits its memory, and lets it be cancelled.
    pub fn charged_to(self, account: Account) -> Question {
        Question { account, ..self }
    }

    /// The account that its work is charged to.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// The command that asked it, and the account. Once it is answered, that holds the memory of the answer.
    pub fn into_parts(self) -> (Command, Account) {
        (self.part, self.account)
    }

    /// Answers it if that needs no disk, and is estimated to take at most `budget_ns`. Also returns the estimated time that it has spent.
    pub fn try_answer(&self, index: &Index, budget_ns: u64) -> (Option<Value>, u64) {
        if self.moment.has_expired_fields {
            return (None, 0);
        }
        let reader = self.reader(index, budget_ns as usize, false);
        let reply = Some(self.contained(|| self.run(&reader)))
            .filter(|reply| reply.as_ref().err() != Some(&OUT_OF_TIME));
        (reply.map(|reply| reply.unwrap_or_else(Value::Error)), budget_ns - reader.left_ns.get() as u64)
    }

    /// Answers it, which may take long and block.
    pub fn answer(&self, mut index: Index) -> Value {
        let _working = self.account.working();
        self.account.keep_documents();
        self.contained(|| {
            if self.moment.has_expired_fields {
                index.drop_expired_fields(self.moment.at_ms, &self.moment.files, &self.account)?;
            }
            self.run(&self.reader(&index, JOB_NS_MAX, true))
        })
        .unwrap_or_else(Value::Error)
    }

    /// Turns a panic into an error, since a query changes nothing that others see. Afterwards only the answer stays charged.
    fn contained(&self, work: impl FnOnce() -> Reply) -> Reply {
        self.account.check()?;
        let before = self.account.bytes();
        let answer = contain(work).unwrap_or_else(|panic| Err(panic.into()));
        let bytes = answer.as_ref().map_or(0, rows::cell_bytes);
        if bytes as u64 > MAX_REPLY_BYTES {
            return Err(REPLY_TOO_LARGE);
        }
        self.account.set(before + bytes)?;
        if self.allowance_bytes().is_some() { Ok(rows::with_size(answer?, bytes)) } else { answer }
    }

    fn allowance_bytes(&self) -> Option<usize> {
        let header = argument(self.part.arguments(), 1);
        (header.len() > ALLOWANCE_OFFSET).then(|| u64_at(header, ALLOWANCE_OFFSET) as usize)
    }

    fn format(&self) -> Format {
        match argument(self.part.arguments(), 1).len() {
            ..=ALLOWANCE_OFFSET => Format::Version4,
            length if length <= VERSION_OFFSET => Format::Version5,
            _ => Format::Version6,
        }
    }

    fn reader<'a>(&'a self, index: &'a Index, budget_ns: usize, may_block: bool) -> Reader<'a> {
        let patterns = packed::Reader(argument(self.part.arguments(), 3))
            .map(|(pattern, _)| (pattern != b"*").then_some(pattern))
            .collect();
        let definition = &*index.definition;
        let contents = &*index.contents;
        Reader {
            definition,
            contents,
            moment: &self.moment,
            patterns,
            may_block,
            left_ns: budget_ns.into(),
            account: &self.account,
        }
    }

    fn run(&self, reader: &Reader<'_>) -> Reply {
        let purpose = purpose_of(&self.part).ok_or(MALFORMED)?;
        let arguments = self.part.arguments();
        if purpose == Purpose::Info {
            return info::answer(reader, self.moment.scanned);
        }
        reader.require_no_damage()?;
        if purpose == Purpose::Keys {
            reader.charge(reader.contents.len() * DOCUMENT_NS)?;
            let ids = reader.contents.ids_by_key().filter(|id| reader.is_visible(*id)).take(KEYS_PER_ROUND);
            return Ok(rows::encode(0, ids.map(|id| vec![copied(reader.key(id))])));
        }
        reader.charge(argument(arguments, 4).len())?;
        let command = Command::decode(arguments.slice(4)).map_err(|_| MALFORMED)?;
        if purpose == Purpose::TagValues {
            return tag_values::answer(reader, &command);
        }
        reader.charge(Request::parse_ns(&command, reader.definition))?;
        let input = argument(arguments, 2);
        let allowance_bytes = self.allowance_bytes().unwrap_or(usize::MAX);
        match (Request::parse(&command, reader.definition, self.format(), reader.account)?, purpose) {
            (request, Purpose::Statistics) if input.is_empty() => request.query().statistics(reader),
            (request, Purpose::Statistics) => request.query().highest_score(reader, input),
            (Request::Search(search), Purpose::Fetch) => {
                search.fetch(reader, packed::Reader(input).map(|(key, _)| key))
            }
            (Request::Search(search), Purpose::AllRows) => search.answer(reader, input, Shown::Page),
            (Request::Search(search), _) => search.answer(reader, input, Shown::Within(allowance_bytes)),
            (Request::Aggregation(aggregation), Purpose::Ranking) => {
                Ranking::of(&aggregation).ok_or(MALFORMED)?.answer(reader, input)
            }
            (Request::Aggregation(aggregation), Purpose::CursorRows) => {
                Ranking::of(&aggregation).ok_or(MALFORMED)?.fetch(reader, input)
            }
            (Request::Aggregation(aggregation), Purpose::Fetch) => aggregation.fetch(reader, input),
            (Request::Aggregation(aggregation), _) => aggregation.answer(reader, input, allowance_bytes),
            (Request::Hybrid(hybrid), Purpose::Fetch) => hybrid.fetch(reader, input),
            (Request::Hybrid(hybrid), _) => hybrid.answer(reader, input, allowance_bytes),
        }
    }
}
