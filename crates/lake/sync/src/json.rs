//! Structs, maps and inner lists as JSON. A member looks as `to_jsonb` would show a column of its type.

use std::io;

use chrono::{DateTime, Datelike, NaiveDateTime, NaiveTime, Timelike};
use uuid::Uuid;

use crate::binary::{Invalid, MISMATCH, TOO_LARGE, check_room, text};
use crate::schema::Type;
use crate::value::{Column, DAY_MICROS, Value, Values, span};

const OUT_OF_RANGE: Invalid = "a nested date or time that is out of range";

pub(crate) fn write(out: &mut Vec<u8>, ty: &Type, column: &Column<'_>, row: usize) -> Result<(), Invalid> {
    match (column.get(row), ty, &column.values) {
        (Value::Nested, Type::List(element), Values::List(offsets, elements)) => {
            separated(out, *b"[]", span(offsets, row), |out, row| {
                write(out, element, elements, row)
            })
        }
        (Value::Nested, Type::Map(key, value), Values::Map(offsets, keys, values)) => {
            separated(out, *b"{}", span(offsets, row), |out, row| {
                let start = out.len();
                write(out, key, keys, row)?;
                if out[start] != b'"' {
                    let plain = out.split_off(start);
                    string(out, text(&plain)?)?;
                }
                out.push(b':');
                write(out, value, values, row)
            })
        }
        (Value::Nested, Type::Struct(fields), Values::Struct(members)) => {
            separated(out, *b"{}", 0..fields.len(), |out, index| {
                string(out, text(fields[index].name.as_bytes())?)?;
                out.push(b':');
                write(out, &fields[index].ty, &members[index], row)
            })
        }
        (value, ..) => primitive(out, ty, value),
    }
}

fn separated(
    out: &mut Vec<u8>,
    [open, close]: [u8; 2],
    items: std::ops::Range<usize>,
    mut write: impl FnMut(&mut Vec<u8>, usize) -> Result<(), Invalid>,
) -> Result<(), Invalid> {
    out.push(open);
    for item in items.clone() {
        if item > items.start {
            out.push(b',');
        }
        write(out, item)?;
        check_room(out, 0)?;
    }
    out.push(close);
    Ok(())
}

fn string(out: &mut Vec<u8>, text: &str) -> Result<(), Invalid> {
    serde_json::to_writer(Limited(out), text).map_err(|_| TOO_LARGE)
}

/// Escapes can make a string six times as long.
struct Limited<'a>(&'a mut Vec<u8>);

impl io::Write for Limited<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        check_room(self.0, bytes.len()).map_err(io::Error::other)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn primitive(out: &mut Vec<u8>, ty: &Type, value: Value<&[u8]>) -> Result<(), Invalid> {
    let json = match (ty, value) {
        (_, Value::Null) => "null".to_owned(),
        (_, Value::Bool(value)) => value.to_string(),
        (Type::Date, Value::Int(days)) => {
            let (date, era) = date(moment(days.saturating_mul(DAY_MICROS))?);
            format!("\"{date}{era}\"")
        }
        (Type::Time, Value::Int(micros @ 0..DAY_MICROS)) => format!("\"{}\"", time(moment(micros)?.time())),
        (Type::Time, Value::Int(_)) => return Err(OUT_OF_RANGE),
        (Type::Timestamp { zoned, .. }, Value::Int(micros)) => {
            let moment = moment(micros)?;
            let (date, era) = date(moment);
            let zone = if *zoned { "+00:00" } else { "" };
            format!("\"{date}T{}{zone}{era}\"", time(moment.time()))
        }
        (Type::Months, Value::Int(months)) => format!("\"P{months}M\""),
        (Type::Duration, Value::Int(micros)) => format!("\"PT{}S\"", decimal(micros.into(), 6)),
        (_, Value::Int(value)) => value.to_string(),
        (_, Value::Float(value)) if value.is_nan() => "\"NaN\"".to_owned(),
        (_, Value::Float(value)) if value == f64::INFINITY => "\"Infinity\"".to_owned(),
        (_, Value::Float(value)) if value == f64::NEG_INFINITY => "\"-Infinity\"".to_owned(),
        (Type::Real, Value::Float(value)) => (value as f32).to_string(),
        (_, Value::Float(value)) => value.to_string(),
        (_, Value::Decimal(digits, scale)) => decimal(digits, scale.into()),
        (Type::Text, Value::Bytes(bytes)) => return string(out, text(bytes)?),
        (Type::Uuid, Value::Bytes(bytes)) => {
            format!("\"{}\"", Uuid::from_slice(bytes).map_err(|_| MISMATCH)?)
        }
        (_, Value::Bytes(bytes)) => {
            check_room(out, 2 * bytes.len())?;
            let nibbles = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
            out.extend_from_slice(br#""\\x"#);
            out.extend(nibbles.map(|nibble| b"0123456789abcdef"[usize::from(nibble)]));
            out.push(b'"');
            return Ok(());
        }
        (_, Value::Nested | Value::Nanoseconds(_)) => return Err(MISMATCH),
    };
    out.extend_from_slice(json.as_bytes());
    Ok(())
}

fn moment(micros: i64) -> Result<NaiveDateTime, Invalid> {
    Ok(DateTime::from_timestamp_micros(micros)
        .ok_or(OUT_OF_RANGE)?
        .naive_utc())
}

fn date(moment: NaiveDateTime) -> (String, &'static str) {
    let (is_ad, year) = moment.year_ce();
    let date = format!("{year:04}-{:02}-{:02}", moment.month(), moment.day());
    (date, if is_ad { "" } else { " BC" })
}

fn time(time: NaiveTime) -> String {
    let fraction = format!(".{:09}", time.nanosecond());
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    format!(
        "{:02}:{:02}:{:02}{fraction}",
        time.hour(),
        time.minute(),
        time.second()
    )
}

fn decimal(unscaled: i128, scale: usize) -> String {
    let mut text = format!("{:0width$}", unscaled.unsigned_abs(), width = scale + 1);
    if scale > 0 {
        text.insert(text.len() - scale, '.');
    }
    if unscaled < 0 {
        text.insert(0, '-');
    }
    text
}
