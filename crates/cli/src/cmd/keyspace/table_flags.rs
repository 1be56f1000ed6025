//! Declares the flags that the node's table of keyspace options describes, so that a new row needs no code here.
//!
//! The row of `SPLITSIZE`, for example, declares `--split-size`, and turns its value into the words `SPLITSIZE` and a size.

use clap::builder::ValueParser;
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Args, Command, FromArgMatches, Id};
use keypact_node::internal::option_table::{Flag, Form, OPTIONS, Scope};

use crate::input::duration::{self, MILLISECOND};
use crate::input::size;

/// The flags that change a keyspace without copying its keys, except on the way from disk to memory.
pub(super) type Alterable = TableFlags<false>;
/// The flags that concern regions. They stand apart because a cluster that is being bootstrapped does not know its nodes' regions yet.
pub(super) type RegionArgs = TableFlags<true>;

/// The given flags of one group, as options of `KEYSPACE` in the order of the table.
#[derive(Default)]
pub(super) struct TableFlags<const IS_REGIONAL: bool>(Vec<String>);

impl<const IS_REGIONAL: bool> TableFlags<IS_REGIONAL> {
    const GROUP: &str = if IS_REGIONAL { "RegionArgs" } else { "Alterable" };

    /// The flags of this group, each with the keyword of its option.
    fn flags() -> impl Iterator<Item = (&'static str, &'static Flag)> {
        let options = OPTIONS.iter().filter(|option| (option.scope == Scope::Regional) == IS_REGIONAL);
        options.filter_map(|option| Some((option.name, option.flag.as_ref()?)))
    }

    pub(super) fn words(&self) -> Vec<String> {
        self.0.clone()
    }

    /// Whether the option with this keyword was given this value.
    pub(super) fn has(&self, name: &str, value: &str) -> bool {
        self.0.as_chunks().0.iter().any(|[option, given]| option == name && given.eq_ignore_ascii_case(value))
    }
}

/// Rewrites a value in the form that nodes of every release read. The node checks all other values.
fn rewrite(form: Form, text: &str) -> Result<String, String> {
    match form {
        Form::Text => Ok(text.to_owned()),
        Form::SizeOr(word) | Form::MillisecondsOr(word) if text.eq_ignore_ascii_case(word) => {
            Ok(text.to_owned())
        }
        Form::Size | Form::SizeOr(_) => size::parse(text).map(size::for_node),
        Form::MillisecondsOr(_) => duration::count(text, MILLISECOND).map(|ms| ms.to_string()),
    }
}

fn argument(flag: &Flag) -> Arg {
    let form = flag.form;
    let parser = ValueParser::new(move |text: &str| rewrite(form, text));
    Arg::new(flag.long)
        .long(flag.long)
        .aliases(flag.alias)
        .value_name(flag.value_name)
        .action(ArgAction::Set)
        .value_parser(parser)
        .help(flag.help)
}

impl<const IS_REGIONAL: bool> Args for TableFlags<IS_REGIONAL> {
    fn group_id() -> Option<Id> {
        Some(Self::GROUP.into())
    }

    fn augment_args(mut command: Command) -> Command {
        if IS_REGIONAL {
            command = command.next_help_heading("Regions (`none` removes an option)");
        }
        let group = ArgGroup::new(Self::GROUP).multiple(true).args(Self::flags().map(|(_, flag)| flag.long));
        command.group(group).args(Self::flags().map(|(_, flag)| argument(flag)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const IS_REGIONAL: bool> FromArgMatches for TableFlags<IS_REGIONAL> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = Self::flags().filter_map(|(name, flag)| {
            Some([name.to_owned(), matches.get_one::<String>(flag.long)?.clone()])
        });
        Ok(TableFlags(given.flatten().collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
