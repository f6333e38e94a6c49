//! The `process_*` metrics, as the Prometheus client libraries report them. They are omitted on systems without
//! `/proc`.

use std::fs;

use quorate_metrics::Scrape;

/// The number of clock ticks per second in the times that `/proc` reports. The value does not depend on the kernel's
/// timer frequency.
const TICKS_PER_SECOND: f64 = 100.0;

/// Fields of `/proc/self/stat`, numbered as in proc(5).
const USER_TICKS: usize = 14;
const SYSTEM_TICKS: usize = 15;
const START_TICKS: usize = 22;

pub(super) fn render(scrape: &mut Scrape) {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let stat = read("/proc/self/stat");
    let status = read("/proc/self/status");
    let ticks = |field| stat_field(&stat, field);
    let bytes = |label| Some(number_after(&status, label)? * 1024.0);
    let cpu = ticks(USER_TICKS).zip(ticks(SYSTEM_TICKS));
    let cpu = cpu.map(|(user, system)| (user + system) / TICKS_PER_SECOND);
    let booted = number_after(&read("/proc/stat"), "btime");
    let started = booted.zip(ticks(START_TICKS));
    let started = started.map(|(booted, later)| booted + later / TICKS_PER_SECOND);
    let open = fs::read_dir("/proc/self/fd").ok().map(|all| all.count() as f64);
    let open_max = number_after(&read("/proc/self/limits"), "Max open files");
    for (name, help, value) in [
        ("cpu_seconds_total", "User and system CPU time used by this process.", cpu),
        ("resident_memory_bytes", "Resident memory size of this process.", bytes("VmRSS:")),
        ("virtual_memory_bytes", "Virtual memory size of this process.", bytes("VmSize:")),
        ("open_fds", "Number of open file descriptors.", open),
        ("max_fds", "Maximum number of open file descriptors.", open_max),
        (
            "start_time_seconds",
            "Start time of this process, in seconds since the Unix epoch.",
            started,
        ),
    ] {
        if let Some(value) = value {
            scrape.counter_or_gauge(&format!("process_{name}"), help, value);
        }
    }
}

/// Returns a numeric field of `/proc/self/stat`. The second field is the program name, which may contain spaces and
/// parentheses.
fn stat_field(stat: &str, field: usize) -> Option<f64> {
    let (_, from_third) = stat.rsplit_once(')')?;
    from_third.split_whitespace().nth(field - 3)?.parse().ok()
}

/// The first number on the line that begins with `label`.
fn number_after(text: &str, label: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_the_program_does_not_shift_the_fields() {
        let stat = "1 (a) b) S 4 5 6 7 8 9 10 11 12 13 140 150 16 17 18 19 20 21 220 23";
        let fields = [USER_TICKS, SYSTEM_TICKS, START_TICKS].map(|it| stat_field(stat, it));
        assert_eq!(fields, [140.0, 150.0, 220.0].map(Some));
    }
}
