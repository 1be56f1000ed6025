//! The settings of `cjson`, and the functions that read and change them.

use mlua::{AnyUserData, Error, Lua, MultiValue, Result, Table, Value};

const INTEGER_MAX: usize = i32::MAX as usize;

/// What becomes of NaN and the infinities in `cjson.encode`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InvalidNumbers {
    Refused,
    Written,
    Null,
}

#[derive(Clone, Copy)]
pub(in crate::script) struct Settings {
    pub(super) encode_depth: usize,
    pub(super) decode_depth: usize,
    pub(super) precision: usize,
    pub(super) encode_invalid_numbers: InvalidNumbers,
    pub(super) decode_invalid_numbers: bool,
    pub(super) marks_arrays: bool,
    pub(super) sparse_as_object: bool,
    /// An array is sparse if it is this many times longer than it has elements; 0 for never.
    pub(super) sparse_ratio: usize,
    /// No array up to this length is sparse.
    pub(super) sparse_safe: usize,
    /// Only reported.
    keeps_buffer: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            encode_depth: 1_000,
            decode_depth: 1_000,
            precision: 14,
            encode_invalid_numbers: InvalidNumbers::Refused,
            decode_invalid_numbers: true,
            marks_arrays: false,
            sparse_as_object: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            keeps_buffer: true,
        }
    }
}

/// One argument of a function in [`FUNCTIONS`].
enum Parameter {
    Switch(fn(&mut Settings) -> &mut bool),
    /// With its minimum and maximum.
    Integer(fn(&mut Settings) -> &mut usize, usize, usize),
    EncodeInvalidNumbers,
}

/// Each function sets the parameters whose arguments are not nil, and returns all of them.
#[rustfmt::skip]
const FUNCTIONS: [(&str, &[Parameter]); 8] = [
    ("encode_max_depth", &[Parameter::Integer(|all| &mut all.encode_depth, 1, INTEGER_MAX)]),
    ("decode_max_depth", &[Parameter::Integer(|all| &mut all.decode_depth, 1, INTEGER_MAX)]),
    ("encode_number_precision", &[Parameter::Integer(|all| &mut all.precision, 1, 14)]),
    ("encode_invalid_numbers", &[Parameter::EncodeInvalidNumbers]),
    ("decode_invalid_numbers", &[Parameter::Switch(|all| &mut all.decode_invalid_numbers)]),
    ("decode_array_with_array_mt", &[Parameter::Switch(|all| &mut all.marks_arrays)]),
    ("encode_keep_buffer", &[Parameter::Switch(|all| &mut all.keeps_buffer)]),
    ("encode_sparse_array", &[
        Parameter::Switch(|all| &mut all.sparse_as_object),
        Parameter::Integer(|all| &mut all.sparse_ratio, 0, INTEGER_MAX),
        Parameter::Integer(|all| &mut all.sparse_safe, 0, INTEGER_MAX),
    ]),
];

/// Where a `cjson` table keeps its settings.
#[derive(Clone)]
pub(super) enum Instance {
    /// In the interpreter, until the script ends.
    Global,
    /// Made by `cjson.new`; the value holds a [`Settings`].
    Separate(AnyUserData),
}

impl Instance {
    pub(super) fn separate(lua: &Lua) -> Result<Instance> {
        lua.create_any_userdata(Settings::default()).map(Instance::Separate)
    }

    pub(super) fn settings(&self, lua: &Lua) -> Settings {
        match self {
            Instance::Global => lua.app_data_ref::<Settings>().map_or_else(Settings::default, |all| *all),
            Instance::Separate(settings) => {
                *settings.borrow::<Settings>().expect("no borrow outlives its statement")
            }
        }
    }

    fn store(&self, lua: &Lua, changed: Settings) {
        match self {
            Instance::Global => {
                lua.set_app_data(changed);
            }
            Instance::Separate(settings) => {
                *settings.borrow_mut::<Settings>().expect("no borrow outlives its statement") = changed;
            }
        }
    }

    pub(super) fn add_functions(&self, lua: &Lua, table: &Table) -> Result<()> {
        for (function, parameters) in FUNCTIONS {
            let instance = self.clone();
            let configure = move |lua: &Lua, given: MultiValue| {
                if given.len() > parameters.len() {
                    return Err(bad_argument(function, parameters.len() + 1, "found too many arguments"));
                }
                let (mut settings, mut results) = (instance.settings(lua), MultiValue::new());
                for (at, parameter) in parameters.iter().enumerate() {
                    if let Some(value) = given.get(at).filter(|value| !value.is_nil()) {
                        parameter.set(&mut settings, &Argument { lua, function, number: at + 1, value })?;
                    }
                    results.push_back(parameter.value(lua, &mut settings)?);
                }
                instance.store(lua, settings);
                Ok(results)
            };
            table.set(function, lua.create_function(configure)?)?;
        }
        Ok(())
    }
}

impl Parameter {
    fn set(&self, settings: &mut Settings, argument: &Argument<'_>) -> Result<()> {
        match self {
            Parameter::Switch(field) => *field(settings) = argument.option(&["off", "on"])? == 1,
            Parameter::Integer(field, min, max) => *field(settings) = argument.integer(*min, *max)?,
            Parameter::EncodeInvalidNumbers => {
                let choices = [InvalidNumbers::Refused, InvalidNumbers::Written, InvalidNumbers::Null];
                settings.encode_invalid_numbers = choices[argument.option(&["off", "on", "null"])?];
            }
        }
        Ok(())
    }

    fn value(&self, lua: &Lua, settings: &mut Settings) -> Result<Value> {
        Ok(match (self, settings.encode_invalid_numbers) {
            (Parameter::Switch(field), _) => Value::Boolean(*field(settings)),
            (Parameter::Integer(field, ..), _) => Value::Number(*field(settings) as f64),
            (Parameter::EncodeInvalidNumbers, InvalidNumbers::Null) => {
                Value::String(lua.create_string("null")?)
            }
            (Parameter::EncodeInvalidNumbers, choice) => Value::Boolean(choice == InvalidNumbers::Written),
        })
    }
}

fn bad_argument(function: &str, number: usize, why: &str) -> Error {
    Error::runtime(format!("bad argument #{number} to '{function}' ({why})"))
}

struct Argument<'a> {
    lua: &'a Lua,
    function: &'static str,
    number: usize,
    value: &'a Value,
}

impl Argument<'_> {
    /// The index of one of `names`. A boolean stands for the first or the second.
    fn option(&self, names: &[&str]) -> Result<usize> {
        if let Value::Boolean(truth) = self.value {
            return Ok(usize::from(*truth));
        }
        let text = self.lua.coerce_string(self.value.clone())?.ok_or_else(|| self.expected("string"))?;
        names.iter().position(|name| *name.as_bytes() == *text.as_bytes()).ok_or_else(|| {
            let shown: Vec<u8> = text.as_bytes().iter().copied().take(256).collect();
            bad_argument(self.function, self.number, &format!("invalid option '{}'", shown.escape_ascii()))
        })
    }

    fn integer(&self, min: usize, max: usize) -> Result<usize> {
        let number = self.lua.coerce_number(self.value.clone())?.ok_or_else(|| self.expected("number"))?;
        match (min as f64..=max as f64).contains(&number.trunc()) {
            true => Ok(number as usize),
            // Redis blames the first argument, whichever is out of range.
            false => {
                Err(bad_argument(self.function, 1, &format!("expected integer between {min} and {max}")))
            }
        }
    }

    fn expected(&self, kind: &str) -> Error {
        bad_argument(self.function, self.number, &format!("{kind} expected, got {}", self.value.type_name()))
    }
}
