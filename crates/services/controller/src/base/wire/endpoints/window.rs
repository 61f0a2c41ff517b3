//! The value of `--maintenance-window`: `HH:MM-HH:MM` in UTC, each day.

use std::fmt;
use std::str::FromStr;

use lakebed_proto::v1;
use serde::Deserialize;
use tonic::Status;

const RULE: &str = "a maintenance window is two times of day in UTC, and lasts at least 15 minutes and under a day, such as 02:00-04:30";
const DAY: u32 = 24 * 60;
/// A window must not fall between two rounds of planning.
const LEAST_MINUTES: u32 = 15;

/// The minutes after midnight at which it begins and ends.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct Window(pub [u32; 2]);

impl Window {
    fn new([from, to]: [u32; 2]) -> Option<Window> {
        (from < DAY && to < DAY && (to + DAY - from) % DAY >= LEAST_MINUTES).then_some(Window([from, to]))
    }

    /// `None` for the message that removes a window.
    pub fn from_wire(wire: v1::DailyWindow) -> Result<Option<Window>, Status> {
        let checked =
            || Window::new([wire.from_minute, wire.to_minute]).ok_or_else(|| Status::invalid_argument(RULE));
        (wire != Default::default()).then(checked).transpose()
    }

    pub fn to_wire(self) -> v1::DailyWindow {
        let mut wire = v1::DailyWindow::default();
        [wire.from_minute, wire.to_minute] = self.0;
        wire
    }
}

impl FromStr for Window {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Window, Self::Err> {
        let minute = |text: &str| {
            let (hour, minute) = text
                .trim()
                .split_once(':')
                .filter(|(_, minute)| minute.len() == 2)?;
            let [hour, minute] = [hour.parse::<u8>().ok()?, minute.parse().ok()?].map(u32::from);
            (minute < 60 && hour * 60 + minute <= DAY).then_some((hour * 60 + minute) % DAY)
        };
        let window = text
            .split_once('-')
            .and_then(|(from, to)| Window::new([minute(from)?, minute(to)?]));
        window.ok_or(RULE)
    }
}

impl TryFrom<String> for Window {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Window, Self::Error> {
        text.parse()
    }
}

impl fmt::Display for Window {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [from, to] = self
            .0
            .map(|minute| format!("{:02}:{:02}", minute / 60, minute % 60));
        write!(out, "{from}-{to}")
    }
}
