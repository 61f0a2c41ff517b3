//! The running request, prepared statements and the constants in their parse trees.

use core::ffi::{CStr, c_int};
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use core::{ptr, slice};

use super::checks::{self, check};
use super::table::declare;
use super::{Opaque, Text, bytes, memory};

type WalkQuery = unsafe extern "C" fn(Opaque, Walker, Opaque, c_int) -> bool;
type WalkExpression = unsafe extern "C" fn(Opaque, Walker, Opaque) -> bool;
type Walker = unsafe extern "C" fn(Opaque, Opaque) -> bool;

declare! {
    headers {
        "commands/prepare.h" "nodes/nodeFuncs.h" "parser/parse_node.h" "tcop/tcopprot.h" "tcop/utility.h" "utils/datum.h"
        "catalog/namespace.h" "catalog/pg_type.h" "mb/pg_wchar.h"
    }
    symbols {
        debug_query_string: *const Text;
        CreateCommandTag: unsafe extern "C" fn(Opaque) -> c_int;
        GetCommandTagName: unsafe extern "C" fn(c_int) -> Text;
        FetchPreparedStatement: unsafe extern "C" fn(Text, bool) -> Opaque;
        DropPreparedStatement: unsafe extern "C" fn(Text, bool);
        pg_client_to_server: unsafe extern "C" fn(Text, c_int) -> Text;
        fetch_search_path_array: unsafe extern "C" fn(*mut u32, c_int) -> c_int;
        exprType: unsafe extern "C" fn(Opaque) -> u32;
        query_tree_walker: WalkQuery, in ..16;
        query_tree_walker_impl: WalkQuery, in 16..;
        expression_tree_walker: WalkExpression, in ..16;
        expression_tree_walker_impl: WalkExpression, in 16..;
        UtilityContainsQuery: unsafe extern "C" fn(Opaque) -> Opaque;
        GetMemoryChunkContext: unsafe extern "C" fn(Opaque) -> Opaque, in 16..;
        datumGetSize: unsafe extern "C" fn(usize, bool, c_int) -> usize;
    }
    constants {
        DATEOID: u32 = 1082;
        TIMEOID: u32 = 1083;
        TIMESTAMPOID: u32 = 1114;
        TIMESTAMPTZOID: u32 = 1184;
        pub(crate) REGCLASSOID: u32 = 2205;
    }
    versioned {
        QUERY_TAG: c_int = "T_Query" [236, 58, 66, 67, 67];
        CONSTANT_TAG: c_int = "T_Const" [111, 7, 7, 7, 7];
    }
    fields {
        TAG: c_int = Node.type [0; 5];
        SOURCE_TEXT: Text = ParseState.p_sourcetext [8; 5];
        UTILITY: Opaque = Query.utilityStmt [32; 5];
        CALLED: Opaque = CallStmt.funcexpr [16; 5];
        LENGTH: c_int = Const.constlen [16; 5];
        VALUE: usize = Const.constvalue [24; 5];
        IS_NULL: bool = Const.constisnull [32; 5];
        IS_BY_VALUE: bool = Const.constbyval [33; 5];
        LOCATION: c_int = Const.location [36; 5];
        PLAN_SOURCE: Opaque = PreparedStatement.plansource [64; 5];
        CONTEXT: Opaque = CachedPlanSource.context [80, 80, 80, 104, 104];
        QUERIES: Opaque = CachedPlanSource.query_list [88, 88, 88, 112, 112];
    }
}

const SUBJECT: &str = "prepared statements";

/// The last analysis ran in a memory context that no Parse is known to use.
static IS_UNLIKE_PARSE: AtomicBool = AtomicBool::new(false);

/// The text of the running request; empty between requests.
pub(crate) fn current_query<'a>() -> &'a [u8] {
    // SAFETY: a static variable that is null or a C string.
    unsafe { bytes(debug_query_string.read()) }
}

/// # Safety
/// `statement` is a raw or planned statement.
pub(super) unsafe fn command_name(statement: Opaque) -> &'static [u8] {
    // SAFETY: a statement has a tag, whose name is a static C string.
    unsafe { bytes(GetCommandTagName(CreateCommandTag(statement))) }
}

pub(crate) fn is_prepared(name: &CStr) -> bool {
    // SAFETY: a C string. With `false`, an unknown name is no error.
    !unsafe { FetchPreparedStatement(name.as_ptr(), false) }.is_null()
}

/// Raises no error, and needs no transaction.
pub(crate) fn drop_prepared(name: &CStr) {
    // SAFETY: a C string. With `false`, an unknown name is no error.
    unsafe { DropPreparedStatement(name.as_ptr(), false) }
}

pub(crate) fn in_server_encoding<'a>(name: &[u8]) -> &'a CStr {
    // SAFETY: it returns its argument or a new C string, or raises an error.
    unsafe {
        CStr::from_ptr(pg_client_to_server(
            memory::c_string(name).as_ptr(),
            name.len() as c_int,
        ))
    }
}

/// The first schemas of the search path, without the temporary one. Needs a transaction.
pub(crate) fn search_path() -> [u32; 32] {
    let mut path = [0; 32];
    // SAFETY: it stores at most that many.
    unsafe { fetch_search_path_array(path.as_mut_ptr(), path.len() as c_int) };
    path
}

/// The queries of a prepared statement. `None` also if a check fails, which keeps the session in this backend.
pub(crate) fn prepared(name: &CStr) -> Option<Tree> {
    // SAFETY: with `false`, an unknown name is no error. Postgres clears the list before it frees the queries.
    unsafe {
        let statement = FetchPreparedStatement(name.as_ptr(), false);
        if statement.is_null() {
            return None;
        }
        // A plan source is allocated in its own context. In 15, the word before an allocation points to that.
        let source = *PLAN_SOURCE.of(statement);
        let owner = GetMemoryChunkContext.find().map_or_else(
            || *source.cast::<Opaque>().sub(1),
            |context_of| context_of(source),
        );
        if !check(*CONTEXT.of(source) == owner, SUBJECT) || checks::failed() == Some(SUBJECT) {
            return None;
        }
        Some(Tree(*QUERIES.of(source)))
    }
}

/// A statement that Postgres has just analyzed.
pub(crate) struct Analysis {
    pub tree: Tree,
    /// It is the client's, and not that of a function.
    pub is_top_level: bool,
    /// It has a name, if it came in a Parse.
    pub is_named: bool,
}

impl Analysis {
    /// # Safety
    /// The pointers are the arguments of `post_parse_analyze_hook`.
    pub(super) unsafe fn new(parser: Opaque, query: Opaque) -> Analysis {
        // SAFETY: the caller's promise.
        let (tag, is_top_level) = unsafe {
            (
                *TAG.of(query),
                *SOURCE_TEXT.of(parser) == debug_query_string.read(),
            )
        };
        // `exec_parse_message` gives only the unnamed statement a memory context of its own.
        let is_named = memory::in_message_context();
        IS_UNLIKE_PARSE.store(
            is_top_level && !is_named && memory::current_name() != b"unnamed prepared statement",
            Relaxed,
        );
        // A build with further node types numbers them differently.
        let is_query = check(tag == QUERY_TAG.get(), SUBJECT);
        Analysis {
            tree: Tree(if is_query { query } else { ptr::null_mut() }),
            is_top_level,
            is_named,
        }
    }
}

/// For each message to the client. At ParseComplete, checks that [`Analysis::is_named`] was one of the two known cases.
pub(crate) fn check_parse(kind: u8) {
    if kind != b'N' && IS_UNLIKE_PARSE.load(Relaxed) {
        IS_UNLIKE_PARSE.store(false, Relaxed);
        check(kind != b'1', SUBJECT);
    }
}

/// Nothing, an analyzed query or a list of them. It must not be kept after the hook returns.
pub(crate) struct Tree(Opaque);

type Visitor<'a> = &'a mut dyn FnMut(Constant);

/// A node of a [`Tree`].
pub(crate) struct Constant(Opaque);

impl Constant {
    /// Its offset in the text, which is negative if it has none.
    pub fn location(&self) -> c_int {
        // SAFETY: the node is live.
        unsafe { *LOCATION.of(self.0) }
    }

    pub fn type_oid(&self) -> u32 {
        // SAFETY: the node is live.
        unsafe { exprType(self.0) }
    }

    /// `None` if it is null.
    pub fn value(&self) -> Option<&[u8]> {
        // SAFETY: the node is live.
        unsafe { value_of(self.0) }
    }

    /// The value of a date, time or timestamp. It must not be changed once the statement has a plan.
    pub fn time(&mut self) -> Option<&mut usize> {
        let is_time = matches!(self.type_oid(), DATEOID | TIMEOID | TIMESTAMPOID | TIMESTAMPTZOID);
        // SAFETY: the node is live, and the value is an integer.
        unsafe { (is_time && *IS_BY_VALUE.of(self.0)).then(|| &mut *VALUE.of(self.0)) }
    }
}

impl Tree {
    /// May raise an error.
    pub fn for_each_constant(&self, mut visitor: Visitor<'_>) {
        // SAFETY: the tree is live.
        unsafe { visit(self.0, (&raw mut visitor).cast()) };
    }
}

unsafe extern "C" fn visit(node: Opaque, visitor: Opaque) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: each node is read as the type that its tag names, and `visitor` is from `for_each_constant`.
    unsafe {
        let tag = *TAG.of(node);
        if tag == CONSTANT_TAG.get() {
            (*visitor.cast::<Visitor<'_>>())(Constant(node));
            return false;
        }
        if tag != QUERY_TAG.get() {
            let walk = expression_tree_walker
                .find()
                .unwrap_or_else(|| *expression_tree_walker_impl);
            return walk(node, visit, visitor);
        }
        let utility = *UTILITY.of(node);
        if utility.is_null() {
            let walk = query_tree_walker
                .find()
                .unwrap_or_else(|| *query_tree_walker_impl);
            walk(node, visit, visitor, 0)
        } else if command_name(utility) == b"CALL" {
            visit(*CALLED.of(utility), visitor)
        } else {
            visit(UtilityContainsQuery(utility), visitor)
        }
    }
}

unsafe fn value_of<'a>(constant: Opaque) -> Option<&'a [u8]> {
    let value = VALUE.of(constant);
    // SAFETY: the node is a constant, whose value is a word or points to a datum of that size.
    unsafe {
        (!*IS_NULL.of(constant)).then(|| match *IS_BY_VALUE.of(constant) {
            true => slice::from_raw_parts(value.cast::<u8>(), size_of::<usize>()),
            false => slice::from_raw_parts(
                *value as *const u8,
                datumGetSize(*value, false, *LENGTH.of(constant)),
            ),
        })
    }
}
