//! The settings that [`Spec`] has no field for, and the JSON that carries both.
//!
//! Earlier releases skip unknown fields but refuse an unknown `kind`. A job that they would run wrongly therefore travels
//! with a suffix on its kind.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{Spec, TableName};

const KIND_SUFFIX: &str = "_with_options";

/// Further settings of a job. They never change, and an unknown one is an error.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// Export: decimal types for the `numeric` columns that would otherwise become text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub numeric: Vec<NumericRule>,
    /// Sync: the columns to load, named as in the lake table. Empty means all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// Sync: the Postgres names of columns, by their names in the lake table.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rename: BTreeMap<String, String>,
    /// Sync: the time zone of instants that the source stores without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_time_zone: Option<String>,
    /// Sync: cut timestamps to microseconds, instead of stopping at one that has nanoseconds.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub truncate_nanoseconds: bool,
    /// Copy: the interval at which it is renewed. The controllers keep it in a table, and workers do not get it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every_seconds: Option<u32>,
}

/// A decimal type for one column or for all, written `[[SCHEMA.]TABLE.COLUMN=]PRECISION,SCALE`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NumericRule {
    /// None for the columns that have no rule of their own.
    pub column: Option<(TableName, String)>,
    /// The number of digits, 1 to 38.
    pub precision: u8,
    /// The digits after the decimal point, at most `precision`.
    pub scale: u8,
}

impl Options {
    /// Whether none is set.
    pub fn is_empty(&self) -> bool {
        *self == Options::default()
    }

    /// The rule that applies to a column of an exported table.
    pub fn numeric_for(&self, table: &TableName, column: &str) -> Option<&NumericRule> {
        let find = |wanted| self.numeric.iter().find(|rule| rule.column == wanted);
        find(Some((table.clone(), column.to_owned()))).or_else(|| find(None))
    }

    /// The Postgres name of a lake table's column; none if it is not selected.
    pub fn synced_name<'a>(&'a self, source: &'a str) -> Option<&'a str> {
        let is_selected = self.columns.is_empty() || self.columns.iter().any(|name| name == source);
        is_selected.then(|| self.rename.get(source).map_or(source, String::as_str))
    }
}

/// The content of the field `spec` in requests and responses.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Definition {
    /// The basic settings.
    pub spec: Spec,
    /// The others.
    pub options: Options,
    /// Export: the refresh request that is served only once deleted and overwritten values are in no file.
    pub erasure: Option<u64>,
}

impl Definition {
    /// Without an erasure.
    pub fn new(spec: Spec, options: Options) -> Definition {
        Definition {
            spec,
            options,
            erasure: None,
        }
    }

    /// For a reader that stores or runs the job. It parses as a [`Spec`] only if that loses nothing.
    pub fn encode(&self) -> String {
        let mut fields = self.fields();
        if !self.options.is_empty() || self.erasure.is_some() {
            fields["kind"] = json!(format!("{}{KIND_SUFFIX}", self.spec.kind()));
        }
        fields.to_string()
    }

    /// For a reader that only shows the job. It always parses as a [`Spec`].
    pub fn encode_for_display(&self) -> String {
        self.fields().to_string()
    }

    fn fields(&self) -> Value {
        let mut fields = json!(self.spec);
        if !self.options.is_empty() {
            fields["options"] = json!(self.options);
        }
        if let Some(erasure) = self.erasure {
            fields["erasure"] = json!(erasure);
        }
        fields
    }

    /// Reads either encoding.
    ///
    /// # Errors
    /// The text is malformed, or has a kind or an option of a later release.
    pub fn decode(json: &str) -> Result<Definition, serde_json::Error> {
        let mut fields: Map<String, Value> = serde_json::from_str(json)?;
        if let Some(Value::String(kind)) = fields.get_mut("kind")
            && let Some(basic) = kind.strip_suffix(KIND_SUFFIX)
        {
            *kind = basic.to_owned();
        }
        Ok(Definition {
            options: serde_json::from_value(fields.remove("options").unwrap_or_else(|| json!({})))?,
            erasure: serde_json::from_value(fields.remove("erasure").unwrap_or_default())?,
            spec: serde_json::from_value(Value::Object(fields))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPORT: &str = r#""kind":"export","database":"d","tables":[{"schema":"public","name":"t"}],
        "location":"s3://b","formats":["delta"],"commit_interval_ms":100,"retain_snapshots_seconds":1,
        "max_wal_bytes":99999999,"null_unrepresentable":false"#;
    const SYNC: &str = r#""kind":"sync","database":"d","table":{"schema":"public","name":"t"},"mode":"snapshot",
        "source":{"type":"location","location":"s3://b"},"primary_key":["id"],"poll_interval_ms":100"#;

    fn with(spec: &str, options: &str) -> Result<Definition, serde_json::Error> {
        Definition::decode(&format!(r#"{{{spec},"options":{{{options}}}}}"#))
    }

    fn numeric(rules: &[&str]) -> Definition {
        let mut definition = with(EXPORT, "").unwrap();
        definition.options.numeric = rules.iter().map(|rule| rule.parse().unwrap()).collect();
        definition
    }

    #[test]
    fn a_released_reader_refuses_what_it_would_ignore() {
        let erasing = Definition {
            erasure: Some(3),
            ..numeric(&[])
        };
        for (definition, is_readable) in [(numeric(&[]), true), (numeric(&["9,2"]), false), (erasing, false)]
        {
            let (strict, shown) = (definition.encode(), definition.encode_for_display());
            assert_eq!(serde_json::from_str::<Spec>(&strict).is_ok(), is_readable);
            assert_eq!(serde_json::from_str::<Spec>(&shown).unwrap(), definition.spec);
            assert_eq!(Definition::decode(&strict).unwrap(), definition);
            assert_eq!(Definition::decode(&shown).unwrap(), definition);
        }
        with(SYNC, r#""future":1"#).unwrap_err();
    }

    #[test]
    fn a_columns_own_rule_comes_first() {
        let definition = numeric(&["38,9", r#"T."a=.b" = 12, 2"#]);
        definition.validate().unwrap();
        let table = "t".parse().unwrap();
        let scale = |column| definition.options.numeric_for(&table, column).unwrap().scale;
        assert_eq!((scale("a=.b"), scale("c")), (2, 9));
    }

    #[test]
    fn contradictory_options_are_refused() {
        for rule in ["", "9", "a=9,2", "9,-1", "t.a=9,2=1"] {
            rule.parse::<NumericRule>().unwrap_err();
        }
        for rules in [
            &["39,0"][..],
            &["0,0"],
            &["2,3"],
            &["9,2", "9,3"],
            &["other.a=9,2"],
        ] {
            numeric(rules).validate().unwrap_err();
        }
        let swapped = r#""columns":["id","a"],"rename":{"id":"a","a":"id"},"source_time_zone":"Etc/GMT+7""#;
        with(SYNC, swapped).unwrap().validate().unwrap();
        with(EXPORT, swapped).unwrap().validate().unwrap_err();
        for options in [
            r#""columns":["id","id"]"#,
            r#""columns":["id"],"rename":{"a":"b"}"#,
            r#""columns":["id","a"],"rename":{"a":"id"}"#,
            r#""rename":{"a":"c","b":"c"}"#,
            r#""rename":{"a":""}"#,
            r#""source_time_zone":"a'b""#,
            r#""numeric":[{"precision":9,"scale":2}]"#,
        ] {
            with(SYNC, options).unwrap().validate().expect_err(options);
        }
    }
}
