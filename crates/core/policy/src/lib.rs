//! Masking policies: which rows of a table may leave a branch, and what replaces the values of each column.
//!
//! [`Policy::parse`] checks what the text alone can tell. [`Policy::table`] matches the rules to a table's columns and gives
//! [`TableRules`], whose [`Mask`]s map the Postgres text form of a value to another. A column without a rule is refused,
//! so a column that is added later cannot leak. `docs/use/masking.md` describes the file.
#![forbid(unsafe_code)]

mod constant;
mod filter;
mod key;
mod mask;
mod parse;
mod policy;
mod refusal;
mod types;

pub use key::{MaskKey, permuted_range};
pub use mask::{MalformedValue, Mask, Rule};
pub use parse::{MAX_POLICY_BYTES, ParseError, schema_only};
pub use policy::{COLUMNS_SQL, Column, ColumnRule, Policy, Table, TableRules};
pub use refusal::{Refusal, starter};
