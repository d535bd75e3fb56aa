//! Reads the kernel's load average, on which `morpheus grow --auto` decides.

use std::fs;
use std::sync::LazyLock;

/// Returns the machine's five-minute load average per core, in percent, or `None` if /proc does not show it.
pub fn read_percent() -> Option<f64> {
    // The load is that of the whole machine, so `available_parallelism` would be wrong for an agent with a CPU quota.
    static CORES: LazyLock<usize> =
        LazyLock::new(|| count_cores(&fs::read_to_string("/proc/stat").unwrap_or_default()));
    percent_per_core(&fs::read_to_string("/proc/loadavg").ok()?, *CORES)
}

fn count_cores(stat: &str) -> usize {
    stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count()
}

fn percent_per_core(loadavg: &str, cores: usize) -> Option<f64> {
    let five_minutes: f64 = loadavg.split_whitespace().nth(1)?.parse().ok()?;
    let cores = u32::try_from(cores).ok().filter(|cores| *cores > 0)?;
    Some((five_minutes * 100.0 / f64::from(cores)).round())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn five_minute_load_average_is_divided_by_the_number_of_cores() {
        let loadavg = "0.10 1.70 3.00 2/163 4711\n";
        let cores = count_cores("cpu  8 0 4\ncpu0 4 0 2\ncpu1 4 0 2\nctxt 99\n");
        assert_eq!(percent_per_core(loadavg, cores), Some(85.0));
        assert_eq!(percent_per_core(loadavg, 0), None);
        assert_eq!(percent_per_core("", cores), None);
    }
}
