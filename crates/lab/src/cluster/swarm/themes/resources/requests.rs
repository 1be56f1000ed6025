//! The requests of the theme. A *transfer* deletes a ticket, does some work that needs memory, and then increments a counter.

use keypact_data::Command;
use keypact_simulator::Random;

/// What one request may take of a node's account.
pub(super) const ACCOUNT_BYTES: usize = 1 << 20;
/// The size of the value that requests read and copy.
pub(super) const BLOB_BYTES: usize = ACCOUNT_BYTES / 32;

/// Its keys are the ticket, the counter, the blob and a scratch key. The arguments are a kind of work, its number of blobs, and their size.
const TRANSFER: &str = "
    redis.call('DEL', KEYS[1])
    work(KEYS[3], KEYS[4], ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]))
    return redis.call('INCR', KEYS[2])";
/// The same, but it tries to carry on after a refusal.
const STUBBORN_TRANSFER: &str = "
    redis.pcall('DEL', KEYS[1])
    pcall(work, KEYS[3], KEYS[4], ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]))
    return redis.pcall('INCR', KEYS[2])";
/// The rest of a transfer whose ticket an earlier command has deleted.
const CREDIT: &str = "
    work(KEYS[2], KEYS[3], ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]))
    return redis.call('INCR', KEYS[1])";
/// A script's heap stays below what is charged for, or exceeds the account in one allocation. In between, the outcome would depend on the
/// interpreter's garbage, which differs between processes, so that a seed could not be repeated.
const WORK: &str = "
    local function work(blob, scratch, kind, count, size)
        if kind == 'Read' then
            for n = 1, math.min(count, 24) do redis.call('GETRANGE', blob, n, -1) end
        elseif kind == 'Copy' then
            for n = 1, count do redis.call('COPY', blob, scratch .. n) end
            for n = 1, count do redis.call('DEL', scratch .. n) end
        else
            return #string.rep('h', size * (count < 64 and math.min(count, 12) or 4 * count))
        end
    end";

/// How much memory a request needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Size {
    /// It fits alone, even if the node holds its data six times.
    Fitting,
    /// It may fit alone, but two of them do not fit together.
    Borderline,
    /// Its data alone is twice the account.
    Excessive,
}

impl Size {
    fn draw_blobs(self, random: &mut Random) -> usize {
        let (least, most) = match self {
            Size::Fitting => (0, 5),
            Size::Borderline => (8, 30),
            Size::Excessive => (64, 70),
        };
        random.between(least, most) as usize
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Work {
    Read,
    Copy,
    /// Strings in a script's heap, or padding outside of a script.
    Build,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Form {
    /// Only the work, in one command.
    Command,
    Transaction,
    TransactionWithScript,
    Script,
    StubbornScript,
    Function,
}

/// The keys of one client. All but the ticket are in one partition.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    pub(super) ticket: String,
    pub(super) counter: String,
    pub(super) blob: String,
    pub(super) scratch: String,
    /// Whether the ticket is in that partition too.
    pub(super) is_local: bool,
    /// Their keyspace has neither scripts, tokens nor padding then.
    pub(super) is_gossip: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) form: Form,
    pub(super) size: Size,
    pub(super) work: Work,
    pub(super) blobs: usize,
    /// A token for `ONCE`.
    pub(super) token: Option<u64>,
}

pub(super) fn command(words: &[&str]) -> Command {
    let parts: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    Command::from_parts(&parts).expect("the theme's commands are valid")
}

pub(super) fn load_library() -> Command {
    let source = format!(
        "#!lua name=transfers\n{WORK}\nredis.register_function('transfer', function(KEYS, ARGV) {TRANSFER} end)"
    );
    command(&["FUNCTION", "LOAD", "REPLACE", &source])
}

impl Request {
    pub(super) fn draw(keys: &Keys, random: &mut Random) -> Request {
        let mut forms = vec![Form::Command, Form::Transaction];
        let mut works = vec![Work::Read, Work::Copy];
        if !keys.is_gossip {
            forms.extend([Form::TransactionWithScript; 2]);
            works.push(Work::Build);
        }
        if keys.is_local && !keys.is_gossip {
            forms.extend([Form::Script, Form::StubbornScript, Form::Function]);
        }
        let form = random.pick(&forms);
        let size =
            random.pick(&[Size::Fitting, Size::Fitting, Size::Borderline, Size::Borderline, Size::Excessive]);
        let has_token = form != Form::Command && !keys.is_gossip && random.chance(250_000);
        Request {
            form,
            size,
            work: random.pick(&works),
            blobs: size.draw_blobs(random),
            token: has_token.then(|| random.bits()),
        }
    }

    pub(super) fn is_transfer(&self) -> bool {
        self.form != Form::Command
    }

    /// The reply to the last of these is that of the request.
    pub(super) fn commands(&self, keys: &Keys) -> Vec<Command> {
        let Keys { ticket, counter, blob, scratch, .. } = keys;
        let all_keys = [ticket, counter, blob, scratch].map(String::as_str);
        let once = self.token.map(|token| token.to_string());
        let prefix: Vec<&str> = once.iter().flat_map(|token| ["ONCE", token]).collect();
        let middle = match self.form {
            Form::Command => return vec![self.single_command(keys)],
            Form::Script => {
                return vec![self.call(&prefix, ["EVAL", &format!("{WORK}{TRANSFER}")], &all_keys)];
            }
            Form::StubbornScript => {
                return vec![self.call(&prefix, ["EVAL", &format!("{WORK}{STUBBORN_TRANSFER}")], &all_keys)];
            }
            Form::Function => return vec![self.call(&prefix, ["FCALL", "transfer"], &all_keys)],
            Form::TransactionWithScript => {
                vec![self.call(&[], ["EVAL", &format!("{WORK}{CREDIT}")], &all_keys[1..])]
            }
            Form::Transaction => [self.queued_work(keys), vec![command(&["INCR", counter])]].concat(),
        };
        let mut commands = vec![command(&["MULTI"])];
        if !prefix.is_empty() {
            commands.push(command(&prefix));
        }
        commands.push(command(&["DEL", ticket]));
        commands.extend(middle);
        commands.push(command(&["EXEC"]));
        commands
    }

    fn call(&self, prefix: &[&str], program: [&str; 2], keys: &[&str]) -> Command {
        let key_count = keys.len().to_string();
        let arguments = [format!("{:?}", self.work), self.blobs.to_string(), BLOB_BYTES.to_string()];
        let arguments = arguments.each_ref().map(String::as_str);
        command(&[prefix, &program, &[&key_count], keys, &arguments].concat())
    }

    fn single_command(&self, keys: &Keys) -> Command {
        match self.work {
            Work::Read => command(&[vec!["MGET"], vec![keys.blob.as_str(); self.blobs.max(1)]].concat()),
            // The node must also hold the command itself, so this one stays small.
            Work::Copy => command(&["SET", &keys.scratch, &"w".repeat(self.blobs.min(4) * BLOB_BYTES)]),
            Work::Build => command(&["SETRANGE", &keys.scratch, &(self.blobs * BLOB_BYTES).to_string(), "p"]),
        }
    }

    /// It leaves no key behind.
    fn queued_work(&self, keys: &Keys) -> Vec<Command> {
        let copies = (0..self.blobs).map(|number| format!("{}{number}", keys.scratch));
        match self.work {
            Work::Read => vec![self.single_command(keys)],
            Work::Build => vec![self.single_command(keys), command(&["DEL", &keys.scratch])],
            Work::Copy => {
                let copying = copies.clone().map(|copy| command(&["COPY", &keys.blob, &copy]));
                copying.chain(copies.map(|copy| command(&["DEL", &copy]))).collect()
            }
        }
    }
}
