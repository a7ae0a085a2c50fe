//! Formats sizes and tables in the same way as etcd's tools.

use super::go_quote::escape_controls;
pub use quorate::telemetry::logger::bytes as human_bytes;

/// Formats a configured size in binary or decimal units, whichever the user most likely typed: `2.0
/// GiB`, `500 MB`.
pub fn human_limit(bytes: u64) -> String {
    if is_binary(bytes) { binary_bytes(bytes) } else { human_bytes(bytes) }
}

/// Formats a measured size, such as that of a store. `quota` is the limit that is shown next to the
/// size, or 0 for none.
///
/// On a terminal, the size uses the same kind of unit as the quota: decimal units if `quota` is
/// round only in those (such as 500 MB), and otherwise binary units (MiB). Output for scripts
/// always uses decimal units (MB).
pub fn human_size(bytes: u64, quota: u64) -> String {
    if super::terminal::stdout_is_terminal() && is_binary(quota) {
        binary_bytes(bytes)
    } else {
        human_bytes(bytes)
    }
}

fn is_binary(limit: u64) -> bool {
    limit.is_multiple_of(1 << 20) || (limit.is_multiple_of(1 << 10) && !limit.is_multiple_of(1000))
}

fn binary_bytes(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => {
            let value = bytes as f64 / (1u64 << shift) as f64;
            // From 9.95 on, one decimal would be rounded to 10.0.
            let digits = if value < 9.95 { 1 } else { 0 };
            format!("{value:.digits$} {unit}")
        }
        None => format!("{bytes} B"),
    }
}

/// Formats a table with centred headers and right-aligned cells.
pub fn table(names: &[&str], rows: &[Vec<String>]) -> String {
    let escaped = |row: &Vec<String>| row.iter().map(|cell| escape_controls(cell, &[])).collect();
    let rows: &Vec<Vec<String>> = &rows.iter().map(escaped).collect();

    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([names[column].chars().count()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..names.len()).map(width).collect();

    let line: String = widths.iter().map(|width| format!("+{}", "-".repeat(width + 2))).collect();
    let line = format!("{line}+\n");
    let headers = names.iter().zip(&widths).map(|(name, width)| format!("| {name:^width$} "));
    let mut out = format!("{line}{}|\n{line}", headers.collect::<String>());

    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("| {cell:>width$} "));
        out.push_str(&format!("{}|\n", cells.collect::<String>()));
    }
    out + &line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes() {
        for (bytes, text) in
            [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (20_480, "20 kB"), (999_999, "1.0 MB")]
        {
            assert_eq!(human_bytes(bytes), text);
        }
    }

    #[test]
    fn limits_keep_the_unit_they_were_given_in() {
        for (bytes, text) in [
            (2 << 30, "2.0 GiB"),
            (1536 << 20, "1.5 GiB"),
            (500 << 20, "500 MiB"),
            (64 << 10, "64 KiB"),
            (2_000_000_000, "2.0 GB"),
            (500_000_000, "500 MB"),
            (7, "7 B"),
        ] {
            assert_eq!(human_limit(bytes), text);
        }
    }

    #[test]
    fn tables_are_etcds() {
        let text = table(&["HASH", "REVISION"], &[vec!["fe01cf57".into(), "10".into()]]);
        let expected = "+----------+----------+\n|   HASH   | REVISION |\n+----------+----------+\n\
                        | fe01cf57 |       10 |\n+----------+----------+\n";
        assert_eq!(text, expected);
    }
}
