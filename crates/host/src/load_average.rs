//! Reads the kernel's load average, on which `morpheus grow --auto` decides.

use std::sync::LazyLock;

use procfs::{Current as _, CurrentSI as _, KernelStats, LoadAverage};

/// Returns the machine's five-minute load average per core, in percent, or `None` if /proc does not show it.
pub fn read_percent() -> Option<f64> {
    // The load is that of the whole machine, so `available_parallelism` would be wrong for an agent with a CPU quota.
    static CORES: LazyLock<usize> =
        LazyLock::new(|| KernelStats::current().map_or(0, |stats| stats.cpu_time.len()));
    percent_per_core(LoadAverage::current().ok()?.five, *CORES)
}

fn percent_per_core(load: f32, cores: usize) -> Option<f64> {
    let cores = u32::try_from(cores).ok().filter(|cores| *cores > 0)?;
    Some((f64::from(load * 100.0) / f64::from(cores)).round())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn five_minute_load_average_is_divided_by_the_number_of_cores() {
        assert_eq!(percent_per_core(1.7, 2), Some(85.0));
        assert_eq!(percent_per_core(1.7, 0), None);
        assert!(read_percent().is_some());
    }
}
