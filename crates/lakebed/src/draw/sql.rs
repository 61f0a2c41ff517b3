//! The speed of SQL workloads relative to their baselines, as bars on a logarithmic axis around 1.

use anyhow::{Context, ensure};
use serde_json::Value;

use super::svg::{Anchor, Area, Svg};

const WIDTH: f64 = 720.0;
const LEFT: f64 = 170.0;
const RIGHT: f64 = 70.0;
const ABOVE: f64 = 34.0;
const BELOW: f64 = 50.0;
const LINE: f64 = 22.0;

struct Bar<'a> {
    row: &'a str,
    against: &'a str,
    ratio: f64,
    lowest: f64,
    highest: f64,
    /// The row should have had cold caches.
    not_cold: bool,
}

impl Bar<'_> {
    fn of(result: &Value) -> Option<Bar<'_>> {
        // Results have three decimals, and 0 has no place on the axis.
        let ratio = |field: &str| Some(result[field].as_f64()?.max(0.001));
        let row = result["row"].as_str()?;
        Some(Bar {
            row,
            against: result["against"].as_str()?,
            ratio: ratio("ratio")?,
            lowest: ratio("ratio_lowest")?,
            highest: ratio("ratio_highest")?,
            not_cold: (row.starts_with("cold-") || row.starts_with("wake-"))
                && result["conditions"]["page_cache_evicted"] != true,
        })
    }
}

/// The chart of `bench sql`, grouped by baseline. Of several results for one row, the last is drawn.
///
/// # Errors
/// There is no such result, or one is incomplete.
pub fn draw(results: &[Value]) -> anyhow::Result<String> {
    let mut groups: Vec<Vec<Bar<'_>>> = Vec::new();
    for result in results.iter().filter(|result| result["bench"] == "sql") {
        let bar =
            Bar::of(result).context("a result of `lakebed bench sql` lacks its row, baseline or ratios")?;
        match groups.iter_mut().find(|group| group[0].against == bar.against) {
            Some(group) => match group.iter_mut().find(|other| other.row == bar.row) {
                Some(earlier) => *earlier = bar,
                None => group.push(bar),
            },
            None => groups.push(vec![bar]),
        }
    }
    ensure!(!groups.is_empty(), "there is no result of `lakebed bench sql`");
    let bars = || groups.iter().flatten();
    let least = bars()
        .fold(0.5_f64, |least, bar| least.min(bar.lowest))
        .log2()
        .floor();
    let most = bars()
        .fold(2.0_f64, |most, bar| most.max(bar.highest))
        .log2()
        .ceil();
    let x = |ratio: f64| LEFT + (ratio.log2() - least) / (most - least) * (WIDTH - LEFT - RIGHT);
    let bottom = ABOVE + LINE * (groups.len() + bars().count()) as f64;
    let mut svg = Svg::new(WIDTH, bottom + BELOW);
    let title = "Lakebed's speed relative to each baseline; above 1 is faster";
    svg.text((10.0, 20.0), Anchor::Start, title);
    svg.line(&[(LEFT, bottom), (WIDTH - RIGHT, bottom)], "axis");
    for power in least as i32..=most as i32 {
        let tick = 2.0_f64.powi(power);
        let label = match power {
            ..0 => format!("1/{}", 1.0 / tick),
            _ => tick.to_string(),
        };
        svg.text((x(tick), bottom + 15.0), Anchor::Middle, &label);
    }
    let legend = "bars: median; lines: lowest to highest round";
    svg.text((WIDTH - RIGHT, bottom + 36.0), Anchor::End, legend);
    let mut top = ABOVE;
    for group in &groups {
        svg.text(
            (10.0, top + 15.0),
            Anchor::Start,
            &format!("against {}", group[0].against),
        );
        top += LINE;
        for bar in group {
            let area = Area {
                x: x(bar.ratio.min(1.0)),
                y: top + 4.0,
                width: (x(bar.ratio) - x(1.0)).abs(),
                height: LINE - 8.0,
            };
            let label = format!("{}{}", bar.row, if bar.not_cold { " (not cold)" } else { "" });
            let class = if bar.ratio < 1.0 { "s1" } else { "s0" };
            svg.text((LEFT - 10.0, top + 15.0), Anchor::End, &label);
            svg.area(area, class, &format!("{label}: {}", bar.ratio));
            let middle = top + LINE / 2.0;
            svg.line(&[(x(bar.lowest), middle), (x(bar.highest), middle)], "axis");
            svg.line(&[(x(1.0), top), (x(1.0), top + LINE)], "axis");
            svg.text(
                (WIDTH - 20.0, top + 15.0),
                Anchor::End,
                &format!("{:.2}", bar.ratio),
            );
            top += LINE;
        }
    }
    Ok(svg.finish())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_row_has_one_bar_from_its_last_result() {
        let result = |row: &str, ratio: f64| {
            json!({
                "bench": "sql", "row": row, "against": "stock",
                "ratio": ratio, "ratio_lowest": ratio, "ratio_highest": ratio,
            })
        };
        let svg = draw(&[
            result("load", 0.7),
            result("cold-select", 0.25),
            result("load", 2.0),
        ])
        .unwrap();
        // The axis runs from 1/4 to 2, with 160 units for each doubling.
        for expected in [
            r#"class="s0" x="490.0" y="60.0" width="160.0" height="14.0"><title>load: 2<"#,
            r#"class="s1" x="170.0" y="82.0" width="320.0" height="14.0"><title>cold-select (not cold): 0.25<"#,
        ] {
            assert!(svg.contains(expected), "{expected}: {svg}");
        }
        assert_eq!(svg.matches("<title>").count(), 2);
        assert!(draw(&[]).is_err() && draw(&[json!({ "bench": "sql" })]).is_err());
    }
}
