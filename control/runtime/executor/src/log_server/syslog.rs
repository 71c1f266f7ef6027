//! Lines for syslog, as Docker writes them.

use jiff::tz::{Offset, TimeZone};

use super::{
    SyslogFormat,
    message::{Message, Writer},
};

/// Formats a message as a syslog line. It ends with a newline, which separates messages on a stream
/// socket.
pub(super) fn line(
    writer: &Writer,
    facility: u8,
    format: SyslogFormat,
    message: &Message,
) -> Vec<u8> {
    let Writer { tag, node, .. } = writer;
    let priority = u16::from(facility) << 3 | u16::from(message.severity());
    let pid = std::process::id();
    let at = message.at.to_zoned_datetime(TimeZone::system());
    // The day is padded with a space, not a zero.
    let plain = || at.strftime("%b %e %H:%M:%S");
    let zone =
        if at.offset() == Offset::UTC { "Z".to_owned() } else { at.strftime("%:z").to_string() };
    let head = match format {
        SyslogFormat::Local => format!("<{priority}>{} {tag}[{pid}]: ", plain()),
        SyslogFormat::Rfc3164 => format!("<{priority}>{} {node} {tag}[{pid}]: ", plain()),
        SyslogFormat::Rfc5424 => {
            let at = at.strftime("%Y-%m-%dT%H:%M:%S");
            format!("<{priority}>1 {at}{zone} {node} {tag} {pid} {tag} - ")
        }
        SyslogFormat::Rfc5424Micro => {
            let at = at.strftime("%Y-%m-%dT%H:%M:%S.%6f");
            format!("<{priority}>1 {at}{zone} {node} {tag} {pid} {tag} - ")
        }
    };
    [head.as_bytes(), &message.text, b"\n"].concat()
}
