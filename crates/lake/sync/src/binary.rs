//! The binary format of `COPY`.

use bytes::BufMut;

use crate::json;
use crate::schema::Type;
use crate::value::{Column, DAY_MICROS, Value, Values, span};

pub(crate) const HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
pub(crate) const TRAILER: &[u8] = b"\xff\xff";

/// Postgres counts from 2000.
const EPOCH_DAYS: i64 = 10_957;
/// 4714-11-24 BC, since 1970.
const FIRST_DAY: i64 = -2_440_588;
const LAST_DAY: i64 = 2_145_042_905;
/// Postgres accepts no larger value or row. The buffer also has the small rows before the current one.
const MAX_BUFFER_BYTES: usize = 1 << 30;

/// What a column has that Postgres cannot hold.
pub(crate) type Invalid = &'static str;
pub(crate) const MISMATCH: Invalid = "a value of another type";
pub(crate) const TOO_LARGE: Invalid = "a value that brings its row to 1 GiB or more";
const OUT_OF_RANGE: Invalid = "a value outside the range of its Postgres type";

/// Checks that `bytes` more fit. A dictionary's value takes memory once in a batch, but here each time that it occurs.
#[inline]
pub(crate) fn check_room(out: &[u8], bytes: usize) -> Result<(), Invalid> {
    match out.len() + bytes < MAX_BUFFER_BYTES {
        true => Ok(()),
        false => Err(TOO_LARGE),
    }
}

/// Appends a value with its length.
#[inline]
pub(crate) fn field(out: &mut Vec<u8>, ty: &Type, column: &Column<'_>, row: usize) -> Result<(), Invalid> {
    match (ty, &column.values) {
        (Type::List(element), Values::List(offsets, elements)) if column.get(row) != Value::Null => {
            sized(out, |out| {
                let mut rows = span(offsets, row);
                // Dimensions, flags, element type, length and lower bound.
                for word in [1, 0, element.base().1, rows.len() as u32, 1] {
                    out.put_u32(word);
                }
                rows.try_for_each(|row| single(out, element, elements, row))
            })
        }
        _ => single(out, ty, column, row),
    }
}

#[inline]
fn single(out: &mut Vec<u8>, ty: &Type, column: &Column<'_>, row: usize) -> Result<(), Invalid> {
    match (ty, column.get(row)) {
        (_, Value::Null) => out.extend_from_slice(&(-1i32).to_be_bytes()),
        (Type::Boolean, Value::Bool(value)) => put(out, &[u8::from(value)]),
        (Type::SmallInt, Value::Int(value)) => put(out, &narrow::<i16>(value)?.to_be_bytes()),
        (Type::Integer, Value::Int(value)) => put(out, &narrow::<i32>(value)?.to_be_bytes()),
        (Type::BigInt, Value::Int(value)) => put(out, &value.to_be_bytes()),
        (Type::Real, Value::Float(value)) => put(out, &(value as f32).to_be_bytes()),
        (Type::Double, Value::Float(value)) => put(out, &value.to_be_bytes()),
        (Type::Decimal { .. }, Value::Decimal(digits, scale)) => numeric(out, digits, scale),
        (Type::Date, Value::Int(days @ FIRST_DAY..=LAST_DAY)) => {
            put(out, &((days - EPOCH_DAYS) as i32).to_be_bytes())
        }
        (Type::Time, Value::Int(micros @ 0..=DAY_MICROS)) => put(out, &micros.to_be_bytes()),
        (Type::Timestamp { .. }, Value::Int(micros))
            if (FIRST_DAY * DAY_MICROS..i64::MAX).contains(&micros) =>
        {
            put(out, &(micros - EPOCH_DAYS * DAY_MICROS).to_be_bytes());
        }
        (Type::Date | Type::Time | Type::Timestamp { .. }, Value::Int(_)) => return Err(OUT_OF_RANGE),
        (Type::Months, Value::Int(months)) => interval(out, narrow(months)?, 0),
        (Type::Duration, Value::Int(micros)) => interval(out, 0, micros),
        (_, Value::Bytes(bytes)) if check_room(out, bytes.len()).is_err() => return Err(TOO_LARGE),
        (Type::Text, Value::Bytes(bytes)) => put(out, text(bytes)?.as_bytes()),
        (Type::Bytes, Value::Bytes(bytes)) => put(out, bytes),
        (Type::Uuid, Value::Bytes(bytes)) if bytes.len() == 16 => put(out, bytes),
        (_, Value::Nested) => sized(out, |out| {
            // The version of jsonb's format.
            out.push(1);
            json::write(out, ty, column, row)
        })?,
        _ => return Err(MISMATCH),
    }
    check_room(out, 0)
}

#[inline]
fn put(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u32).to_be_bytes());
    out.extend_from_slice(bytes);
}

fn sized(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> Result<(), Invalid>) -> Result<(), Invalid> {
    out.put_u32(0);
    let start = out.len();
    write(out)?;
    let length = out.len() - start;
    out[start - 4..start].copy_from_slice(&(length as u32).to_be_bytes());
    Ok(())
}

fn narrow<T: TryFrom<i64>>(value: i64) -> Result<T, Invalid> {
    T::try_from(value).map_err(|_| OUT_OF_RANGE)
}

#[inline]
pub(crate) fn text(bytes: &[u8]) -> Result<&str, Invalid> {
    match bytes.contains(&0) {
        true => Err("text with a NUL character"),
        false => std::str::from_utf8(bytes).map_err(|_| "text that is not UTF-8"),
    }
}

fn interval(out: &mut Vec<u8>, months: i32, micros: i64) {
    out.put_u32(16);
    out.put_i64(micros % DAY_MICROS);
    out.put_i32((micros / DAY_MICROS) as i32);
    out.put_i32(months);
}

/// Digits in base 10000, aligned at the decimal point.
fn numeric(out: &mut Vec<u8>, unscaled: i128, scale: u8) {
    let (mut groups, mut count) = ([0u16; 11], 0);
    let mut rest = unscaled.unsigned_abs();
    let mut divisor = [10_000u16, 10, 100, 1000][usize::from(scale % 4)];
    while rest != 0 {
        // Division of 128 bits is several times slower.
        let (quotient, group) = match u64::try_from(rest) {
            Ok(small) => (
                u128::from(small / u64::from(divisor)),
                (small % u64::from(divisor)) as u16,
            ),
            Err(_) => (rest / u128::from(divisor), (rest % u128::from(divisor)) as u16),
        };
        groups[count] = group * (10_000 / divisor);
        (rest, count, divisor) = (quotient, count + 1, 10_000);
    }
    out.put_u32(8 + 2 * count as u32);
    out.put_u16(count as u16);
    out.put_i16(count as i16 - i16::from(scale.div_ceil(4)) - 1);
    out.put_u16(if unscaled < 0 { 0x4000 } else { 0 });
    out.put_u16(scale.into());
    for group in groups[..count].iter().rev() {
        out.put_u16(*group);
    }
}
