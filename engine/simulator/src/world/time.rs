//! A machine's clock relative to the world's time. It drifts, and stops while the machine is
//! suspended.

/// The maximum drift of a clock, in parts per million.
pub const DRIFT_MAX: i32 = 100_000;

const MILLION: u128 = 1_000_000;

/// A reference point on both clocks, and the rate of the machine's clock from there.
#[derive(Clone, Copy, Debug)]
pub struct LocalTime {
    world_ns: u64,
    local_ns: u64,
    /// Local nanoseconds per million world nanoseconds.
    rate: u32,
}

impl LocalTime {
    pub fn starting_at(world_ns: u64) -> LocalTime {
        LocalTime { world_ns, local_ns: 0, rate: 1_000_000 }
    }

    /// The machine's clock at this world time. It is constant before the reference point.
    pub fn at(&self, world_ns: u64) -> u64 {
        if u128::from(self.rate) == MILLION {
            return self.local_ns + world_ns.saturating_sub(self.world_ns);
        }
        let passed = u128::from(world_ns.saturating_sub(self.world_ns));
        self.local_ns + u64::try_from(passed * u128::from(self.rate) / MILLION).unwrap_or(u64::MAX / 2)
    }

    /// The first world time at which the machine's clock shows at least `local_ns`.
    pub fn world_time_of(&self, local_ns: u64) -> u64 {
        let missing = u128::from(local_ns.saturating_sub(self.local_ns));
        // Each step of the world calls this for each machine, and the division is slow.
        if u128::from(self.rate) == MILLION {
            return self.world_ns + missing as u64;
        }
        self.world_ns + u64::try_from((missing * MILLION).div_ceil(u128::from(self.rate))).unwrap_or(u64::MAX / 2)
    }

    /// From now on the clock runs fast by `ppm` parts per million, or slow if it is negative.
    pub fn drift(&mut self, world_ns: u64, ppm: i32) {
        assert!(ppm.abs() <= DRIFT_MAX, "a clock drift of {ppm} ppm is out of range");
        self.local_ns = self.at(world_ns);
        self.world_ns = self.world_ns.max(world_ns);
        self.rate = 1_000_000_u32.saturating_add_signed(ppm);
    }

    /// Stops the clock from now until `until_ns`. Returns by how much that extends any earlier
    /// stop.
    pub fn stop_until(&mut self, world_ns: u64, until_ns: u64) -> u64 {
        self.local_ns = self.at(world_ns);
        let until_now = self.world_ns.max(world_ns);
        self.world_ns = until_now.max(until_ns);
        self.world_ns - until_now
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Otherwise a timer would fire early, or a machine would be polled repeatedly for
        /// something that is not due yet.
        #[test]
        fn world_time_of_is_the_first_time_at_which_the_clock_shows_a_value(
            begins in 0u64..1 << 50,
            later in 0u64..1 << 50,
            ppm in -DRIFT_MAX..=DRIFT_MAX,
            local in 0u64..1 << 52,
        ) {
            let mut time = LocalTime::starting_at(begins);
            time.drift(begins + later, ppm);
            let when = time.world_time_of(local);
            prop_assert!(time.at(when) >= local);
            prop_assert!(when == begins + later || time.at(when - 1) < local);
        }
    }

    #[test]
    fn a_clock_stops_and_resumes() {
        let mut time = LocalTime::starting_at(100);
        assert_eq!(time.stop_until(150, 1_000), 850);
        assert_eq!(time.stop_until(200, 900), 0, "the clock is already stopped until then");
        assert_eq!([100, 150, 999, 1_000, 1_010].map(|at| time.at(at)), [50, 50, 50, 50, 60]);
        assert_eq!(time.world_time_of(51), 1_001);
    }
}
