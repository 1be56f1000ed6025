//! The calls from Lua that every script makes: the interrupt, `redis.call` and the fetch of `KEYS` and `ARGV`. Libraries build their
//! larger results here too.
//!
//! They use Luau's C API directly. `mlua`'s safe wrappers take a lock, a registry reference and a protected call for each value, which
//! cost more than the commands themselves. Luau raises errors as C++ exceptions, so they unwind through these frames and run destructors.

#![allow(unsafe_code, reason = "calls Luau's C API")]

use core::any::Any;
use core::ffi::{c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::AtomicPtr;
use core::sync::atomic::Ordering::Relaxed;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use bytes::Bytes;
use keypact_resp::{Arguments, Bulks, DoubleText, Value as Reply};
use mlua::{Lua, Table, ffi};

use super::convert::format_number;
use super::host::{Caller, Host};
use super::limits::{Budget, Exceeded};
use crate::entry::script::Call;
use crate::integer::integer;

/// In place of a protocol version: the script only asks whether it may run the command.
const CHECK_ONLY: u8 = 0;
/// Converting this little is not worth reading the clock for: every `redis.call` ends with a check.
const UNCHECKED_ITEMS: c_int = 32;
const UNCHECKED_BYTES: usize = 4096;
/// About what the interpreter adds to a string in a table.
const STRING_OVERHEAD_BYTES: usize = 64;
/// The arguments of most commands fit this.
const SPARE_BYTES_MIN: usize = 256;
/// The longest text of a number among a command's arguments.
const NUMBER_BYTES: usize = 32;

/// What the callbacks of one interpreter can reach.
pub(super) struct Bridge {
    budget: Arc<Budget>,
    /// The [`Running`] script, or null. It is atomic only so that the interpreter can move between threads.
    running: AtomicPtr<c_void>,
}

struct Running<'a, 'h> {
    call: &'a Call<'a>,
    host: &'a mut Host<'h>,
    caller: Caller<'a>,
    /// A panic must not unwind through the interpreter.
    panic: Option<Box<dyn Any + Send>>,
}

/// Clears [`Bridge::running`], after a panic too.
struct Entered<'a>(&'a Bridge);

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        self.0.running.store(null_mut(), Relaxed);
    }
}

impl Bridge {
    /// Adds the functions `call` and `inputs` to `native`.
    pub(super) fn add_functions(lua: &Lua, native: &Table) -> mlua::Result<()> {
        // SAFETY: both keep the rules of the C API for any arguments.
        unsafe {
            native.set("call", lua.create_c_function(call)?)?;
            native.set("inputs", lua.create_c_function(inputs)?)
        }
    }

    /// From now on, the interpreter checks `budget` at every call and loop. Call it once for an interpreter.
    pub(super) fn install(lua: &Lua, budget: &Arc<Budget>) -> mlua::Result<Arc<Bridge>> {
        let bridge = Arc::new(Bridge { budget: Arc::clone(budget), running: AtomicPtr::default() });
        assert!(lua.set_app_data(Arc::clone(&bridge)).is_none(), "an interpreter has one bridge");
        // SAFETY: the interpreter now owns a reference to the bridge, and `mlua` does not use thread data.
        unsafe {
            lua.exec_raw::<()>((), |state| {
                ffi::lua_setthreaddata(ffi::lua_mainthread(state), Arc::as_ptr(&bridge).cast_mut().cast());
                (*ffi::lua_callbacks(state)).interrupt = Some(interrupt);
            })?;
        }
        Ok(bridge)
    }

    /// Lets the Lua code that `run` executes on this thread reach `host`.
    pub(super) fn enter<'a, T>(
        &self,
        call: &'a Call<'a>,
        host: &'a mut Host<'_>,
        caller: Caller<'a>,
        run: impl FnOnce() -> T,
    ) -> T {
        let mut running = Running { call, host, caller, panic: None };
        let entered = Entered(self);
        self.running.store((&raw mut running).cast(), Relaxed);
        let result = run();
        drop(entered);
        running.panic.map_or(result, |panic| resume_unwind(panic))
    }
}

unsafe extern "C-unwind" fn interrupt(state: *mut ffi::lua_State, collector_phase: c_int) {
    // The garbage collector cannot be left by an error.
    if collector_phase < 0 {
        // SAFETY: Luau calls this with a running thread.
        let stack = unsafe { Stack::new(state) };
        stack.check_budget();
    }
}

/// Takes the protocol version and a command. Returns the reply, and whether that is an error.
unsafe extern "C-unwind" fn call(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Luau calls this with a running thread. No Lua code runs before it returns, so no other callback uses the script.
    let (stack, running, protocol) = unsafe {
        let stack = Stack::new(state);
        (stack, stack.running(), ffi::lua_tonumber(state, 1) as u8)
    };
    let arguments = stack.arguments_from(2, &mut running.host.argument_buffer);
    let resp3 = protocol == 3;
    let result = catch_unwind(AssertUnwindSafe(|| match protocol {
        CHECK_ONLY => running.host.check_permission(arguments, &running.caller),
        _ => running.host.call(arguments, resp3, &mut running.caller),
    }));
    let reply = result.map(|reply| reply.unwrap_or_else(Reply::Error)).unwrap_or_else(|panic| {
        running.panic = Some(panic);
        stack.stop(Exceeded::Killed)
    });
    stack.stop_unless(running.host.check(&reply));
    stack.push_reply(&reply, resp3);
    stack.push_boolean(matches!(reply, Reply::Error(_)));
    2
}

/// Returns the running script's keys and arguments.
unsafe extern "C-unwind" fn inputs(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: as in `call`.
    let (stack, running) = unsafe { (Stack::new(state), Stack::new(state).running()) };
    for texts in [&running.call.keys, &running.call.arguments] {
        if stack.bridge.budget.is_metered() {
            let bytes = texts.iter().map(|text| text.len() + STRING_OVERHEAD_BYTES).sum();
            stack.stop_unless(stack.bridge.budget.follow_heap(bytes));
        }
        stack.push_list(texts.iter(), |text| stack.push_string(text));
    }
    2
}

/// The value that `push` adds to a stack. Nothing in `push` may panic.
pub(super) fn build(lua: &Lua, push: impl FnOnce(Stack<'_>)) -> mlua::Result<mlua::Value> {
    // SAFETY: `mlua` runs the closure as a C function in a protected call, and the stack does not outlive it.
    unsafe { lua.exec_raw((), |state| push(Stack::new(state))) }
}

/// The stack of a callback.
///
/// Invariant: each `push_` method adds exactly one value, and there is room for it. A C function starts with 20 free slots, and each new
/// table reserves those for one entry.
#[derive(Clone, Copy)]
pub(super) struct Stack<'a> {
    state: *mut ffi::lua_State,
    bridge: &'a Bridge,
}

impl<'a> Stack<'a> {
    /// # Safety
    /// `state` is the argument of a callback, which the result does not outlive.
    #[inline]
    unsafe fn new(state: *mut ffi::lua_State) -> Stack<'a> {
        // SAFETY: the thread data is null, or the bridge that the interpreter owns.
        let bridge = unsafe { ffi::lua_getthreaddata(ffi::lua_mainthread(state)).cast::<Bridge>().as_ref() };
        Stack { state, bridge: bridge.expect("the bridge is installed before any script runs") }
    }

    /// # Safety
    /// A callback calls this at most once, and runs no Lua code while it has the result.
    unsafe fn running(self) -> &'a mut Running<'a, 'a> {
        // SAFETY: the pointer is set only while `Bridge::enter`, further up this thread's stack, leaves its target alone.
        let running = unsafe { self.bridge.running.load(Relaxed).cast::<Running<'_, '_>>().as_mut() };
        running.unwrap_or_else(|| self.raise("commands can be called only by a running script"))
    }

    #[cold]
    pub(super) fn raise(self, message: &str) -> ! {
        // SAFETY: an interrupt has no free slots, so one is made first. Callbacks run in protected calls.
        unsafe {
            ffi::lua_rawcheckstack(self.state, 1);
            self.push_string(message.as_bytes());
            ffi::lua_error(self.state)
        }
    }

    /// Every later check of the budget fails too, so the script cannot catch this and go on.
    #[cold]
    fn stop(self, limit: Exceeded) -> ! {
        self.raise(&self.bridge.budget.exceed(limit).to_string())
    }

    #[inline]
    fn stop_unless(self, check: mlua::Result<()>) {
        check.unwrap_or_else(|error| self.raise(&error.to_string()))
    }

    /// Stops a script that has exceeded a limit.
    #[inline]
    pub(super) fn check_budget(self) {
        self.stop_unless(self.bridge.budget.check());
    }

    /// The callback's arguments from position `first` on; `None` if one is neither a string nor a number.
    ///
    /// They are gathered in `spare`. Short ones are then copied, because a buffer of the exact size takes one allocation and any other two.
    fn arguments_from(self, first: c_int, spare: &mut Vec<u8>) -> Option<Arguments> {
        let mut buffer = core::mem::take(spare);
        buffer.clear();
        buffer.reserve(SPARE_BYTES_MIN);
        // SAFETY: this only reads the height of the stack.
        let positions = first..=unsafe { ffi::lua_gettop(self.state) };
        let mut spans = smallvec::SmallVec::with_capacity(positions.size_hint().0);
        // SAFETY: the positions are on the stack, which keeps their strings alive while they are copied.
        unsafe {
            for position in positions {
                let (start, mut length) = (buffer.len(), 0);
                match ffi::lua_type(self.state, position) {
                    ffi::LUA_TSTRING => {
                        let text = ffi::lua_tolstring(self.state, position, &raw mut length);
                        if start + length > buffer.capacity().max(UNCHECKED_BYTES) {
                            self.reserve_arguments(&mut buffer, position);
                        }
                        buffer.extend_from_slice(core::slice::from_raw_parts(text.cast(), length));
                    }
                    ffi::LUA_TNUMBER => {
                        format_number(ffi::lua_tonumber(self.state, position), 17, &mut buffer)
                    }
                    _ => return None,
                }
                if buffer.len() > UNCHECKED_BYTES {
                    self.stop_unless(self.bridge.budget.check_output(buffer.len()));
                }
                spans.push((start as u32, (buffer.len() - start) as u32));
            }
        }
        if buffer.capacity() > UNCHECKED_BYTES {
            return Some(Arguments { buffer: buffer.into(), spans });
        }
        *spare = buffer;
        Some(Arguments { buffer: Bytes::copy_from_slice(spare), spans })
    }

    /// Allocates for all arguments from position `first` on, after checking their size. One string can be passed thousands of times, so
    /// the limit on the heap does not bound them.
    #[cold]
    fn reserve_arguments(self, buffer: &mut Vec<u8>, first: c_int) {
        // SAFETY: the positions are on the stack.
        let more: usize = unsafe {
            let length = |position| match ffi::lua_type(self.state, position) {
                ffi::LUA_TSTRING => ffi::lua_objlen(self.state, position),
                _ => NUMBER_BYTES,
            };
            (first..=ffi::lua_gettop(self.state)).map(length).sum()
        };
        self.stop_unless(self.bridge.budget.check_output(buffer.len() + more));
        buffer.reserve_exact(more);
    }

    pub(super) fn push_nil(self) {
        // SAFETY: by the invariant.
        unsafe { ffi::lua_pushnil(self.state) }
    }

    pub(super) fn push_boolean(self, truth: bool) {
        // SAFETY: by the invariant.
        unsafe { ffi::lua_pushboolean(self.state, truth.into()) }
    }

    pub(super) fn push_number(self, number: f64) {
        // SAFETY: by the invariant.
        unsafe { ffi::lua_pushnumber(self.state, number) }
    }

    pub(super) fn push_string(self, text: &[u8]) {
        // SAFETY: by the invariant. Luau copies the bytes.
        unsafe { ffi::lua_pushlstring(self.state, text.as_ptr().cast(), text.len()) };
    }

    fn push_table(self, items: usize, fields: c_int) {
        // SAFETY: the table is pushed only if there is room for it, a key and a value.
        unsafe {
            if ffi::lua_checkstack(self.state, 3) == 0 {
                self.stop(Exceeded::Memory);
            }
            ffi::lua_createtable(self.state, items.try_into().unwrap_or(c_int::MAX), fields);
        }
    }

    /// `push` adds one value.
    fn push_list<T>(self, items: impl Iterator<Item = T>, push: impl Fn(T)) {
        self.push_table(items.size_hint().0, 0);
        for (index, item) in (1..).zip(items) {
            if index % UNCHECKED_ITEMS == 0 {
                self.check_budget();
            }
            push(item);
            // SAFETY: the table lies below the value.
            unsafe { ffi::lua_rawseti_(self.state, -2, index) }
        }
    }

    /// A table with one field, whose value `push` adds.
    fn push_tagged(self, tag: &str, push: impl FnOnce()) {
        self.push_table(0, 1);
        self.push_string(tag.as_bytes());
        push();
        // SAFETY: the table lies below the key and the value.
        unsafe { ffi::lua_rawset(self.state, -3) }
    }

    /// A table with a field for each item. `push` adds its key, and then its value.
    pub(super) fn push_fields<T>(self, items: impl Iterator<Item = T>, mut push: impl FnMut(T)) {
        self.push_table(0, 0);
        for item in items {
            push(item);
            // SAFETY: the table lies below the key and the value.
            unsafe { ffi::lua_rawset(self.state, -3) }
        }
    }

    fn push_map(self, pairs: &mut dyn Iterator<Item = (&Reply, &Reply)>) {
        self.push_fields(pairs, |(key, value)| {
            self.check_budget();
            self.push_reply(key, true);
            self.push_reply(value, true);
        });
    }

    /// Converts by Redis's rules. `resp3`: the script called `redis.setresp(3)`.
    fn push_reply(self, reply: &Reply, resp3: bool) {
        let push = |item| self.push_reply(item, resp3);
        match reply {
            Reply::Null | Reply::NullArray if resp3 => self.push_nil(),
            Reply::Boolean(truth) if resp3 => self.push_boolean(*truth),
            Reply::Double(number) if resp3 => self.push_tagged("double", || self.push_number(*number)),
            Reply::Map(pairs) if resp3 => {
                self.push_tagged("map", || self.push_map(&mut pairs.iter().map(|(key, value)| (key, value))))
            }
            Reply::Set(items) if resp3 => {
                let present = Reply::Boolean(true);
                self.push_tagged("set", || self.push_map(&mut items.iter().map(|item| (item, &present))))
            }
            Reply::Null | Reply::NullArray => self.push_boolean(false),
            Reply::Boolean(truth) => self.push_number((*truth).into()),
            Reply::Double(number) => self.push_string(DoubleText::new(*number).as_bytes()),
            Reply::Integer(number) => self.push_number(*number as f64),
            Reply::Bulk(text) | Reply::BigNumber(text) | Reply::Verbatim { text, .. } => {
                self.push_string(text)
            }
            Reply::Simple(text) => self.push_tagged("ok", || self.push_string(text.as_bytes())),
            Reply::Status(text) => self.push_tagged("ok", || self.push_string(text)),
            Reply::Error(error) => self.push_tagged("err", || self.push_string(error.to_string().as_bytes())),
            Reply::Map(pairs) => self.push_list(pairs.iter().flat_map(|(key, value)| [key, value]), push),
            Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => {
                self.push_list(items.iter(), push)
            }
            Reply::Bulks(bulks) => self.push_list(strings_of(bulks), |text| self.push_string(text)),
        }
    }
}

fn strings_of(bulks: &Bulks) -> impl Iterator<Item = &[u8]> {
    let mut rest = bulks.text();
    core::iter::from_fn(move || {
        let line = rest.iter().position(|&byte| byte == b'\r')?;
        let length = usize::try_from(integer(&rest[1..line])?).ok()?;
        Some(&rest.split_off(..line + length + 4)?[line + 2..][..length])
    })
}
