//! Partitions with an index, and the rounds of a query over them.

use std::collections::VecDeque;
use std::sync::Arc;

use keypact_data::internal::account::{Account, Purpose};
use keypact_data::{Command, Limits, Partition};
use keypact_resp::Value;
use keypact_search::{Definition, Gather, Index, Next, QueryMemory, Question, Update};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::Rng;

pub(crate) fn command(line: &str) -> Command {
    Command::from_parts(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()).expect("a command")
}

pub(crate) struct Replica {
    pub(crate) partition: Partition,
    pub(crate) now_ms: u64,
}

impl Replica {
    pub(crate) fn new() -> Replica {
        let partition = Partition::with_limits([7; 16], Limits { max_value_bytes: 1 << 20 });
        Replica { partition, now_ms: 1_700_000_000_000 }
    }

    pub(crate) fn apply(&mut self, command: &Command) -> Value {
        let index = self.partition.applied_index() + 1;
        self.partition.apply(index, self.now_ms, index, command)
    }
}

pub(crate) struct Random(pub(crate) ChaCha8Rng);

impl Random {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0.next_u32() as usize % bound
    }
}

pub(crate) struct Partitions {
    pub(crate) definition: Arc<Definition>,
    pub(crate) all: Vec<(Replica, Index)>,
    pub(crate) memory: Account,
    /// Whether the cluster has version 6.
    pub(crate) is_compact: bool,
    /// One of these writes follows each round of a query.
    pub(crate) interleaved: VecDeque<&'static str>,
}

/// The scalars of a reply, with spaces between them.
pub(crate) fn flat(reply: &Value) -> String {
    match reply {
        Value::Array(items) => items.iter().map(flat).collect::<Vec<_>>().join(" "),
        Value::Map(pairs) => pairs
            .iter()
            .map(|(name, value)| format!("{}={}", flat(name), flat(value)))
            .collect::<Vec<_>>()
            .join(" "),
        Value::Integer(number) => number.to_string(),
        Value::Error(error) => error.to_string(),
        other => String::from_utf8_lossy(other.as_bytes().unwrap_or(b"nil")).into_owned(),
    }
}

impl Partitions {
    pub(crate) fn new(count: usize, create: &str) -> Partitions {
        let definition = Arc::new(
            Definition::parse(&command(&format!("FT.CREATE i {create}"))).expect("the definition is valid"),
        );
        Partitions {
            all: (0..count).map(|_| (Replica::new(), Index::new(Arc::clone(&definition)))).collect(),
            definition,
            memory: Account::default(),
            is_compact: true,
            interleaved: VecDeque::new(),
        }
    }

    pub(crate) fn set_limit(&self, bytes: usize) {
        self.memory.set_limits(bytes, bytes.saturating_mul(2));
    }

    pub(crate) fn query_memory(&self) -> Arc<QueryMemory> {
        QueryMemory::new(self.memory.open(Purpose::Queries), true)
    }

    pub(crate) fn write(&mut self, words: &[&str]) {
        let at = words[1].bytes().map(usize::from).sum::<usize>() % self.all.len();
        let reply = self.all[at].0.apply(
            &Command::from_parts(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>())
                .expect("the command is valid"),
        );
        assert!(!matches!(reply, Value::Error(_)), "{words:?}: {reply:?}");
    }

    /// The parameter `$v` is the vector.
    pub(crate) fn ask(&mut self, name: &str, query: &str, options: &str, vector: &[f32]) -> String {
        let blob: Vec<u8> = vector.iter().flat_map(|x| x.to_le_bytes()).collect();
        self.ask_with(name, query, options, &blob)
    }

    pub(crate) fn ask_with(&mut self, name: &str, query: &str, options: &str, blob: &[u8]) -> String {
        let head = [name.as_bytes(), b"i", query.as_bytes(), b"DIALECT", b"2", b"PARAMS", b"2", b"v", blob];
        let command = Command::from_parts(
            &head.into_iter().chain(options.split_whitespace().map(str::as_bytes)).collect::<Vec<_>>(),
        )
        .expect("the command is valid");
        self.send(&command)
    }

    pub(crate) fn send(&mut self, command: &Command) -> String {
        let mut gather = Gather::new(Arc::clone(&self.definition))
            .charged_to(self.query_memory().account())
            .fetching_beyond(Some(600))
            .with_compact_aggregates(self.is_compact);
        let mut answers = Vec::new();
        loop {
            let part = match gather.advance(command, std::mem::take(&mut answers), self.all.len()) {
                Ok(Next::Ask(part)) => part,
                Ok(Next::Done(reply)) => return flat(&reply),
                Ok(Next::Delete(_)) => unreachable!(),
                Err(error) => return error.to_string(),
            };
            for (replica, index) in &mut self.all {
                index.apply(Update::take(
                    &mut replica.partition,
                    self.definition.as_ref(),
                    usize::MAX,
                    u64::MAX,
                ));
                let question =
                    Question::new(&replica.partition, replica.now_ms, &part).expect("the index answers");
                let question =
                    question.charged_to(QueryMemory::new(self.memory.open(Purpose::Queries), true).account());
                match question.answer(index.clone()) {
                    Value::Error(error) => return error.to_string(),
                    answer => answers.push(answer),
                }
                let inline = question.try_answer(index, 20_000).0;
                assert!(inline.is_none() || inline.as_ref() == answers.last(), "a budget changes no result");
            }
            if let Some(write) = self.interleaved.pop_front() {
                self.write(&write.split(' ').collect::<Vec<_>>());
            }
        }
    }

    pub(crate) fn search(&mut self, query: &str, options: &str) -> String {
        self.ask("FT.SEARCH", query, options, &[1.0, 0.0])
    }
}
