//! The network between simulated regions, or between the zones of one region.

use std::time::Duration;

use grapevine_cluster::internals::{Engine, Faults};

/// The latitude and longitude of 15 cities where clouds have regions.
const CITIES: [(&str, f64, f64); 15] = [
    ("virginia", 39.0, -77.5),
    ("dublin", 53.3, -6.3),
    ("singapore", 1.4, 103.8),
    ("sydney", -33.9, 151.2),
    ("sao-paulo", -23.6, -46.6),
    ("montreal", 45.5, -73.6),
    ("mumbai", 19.1, 72.9),
    ("dallas", 32.8, -96.8),
    ("frankfurt", 50.1, 8.7),
    ("tokyo", 35.7, 139.7),
    ("cape-town", -33.9, 18.4),
    ("stockholm", 59.3, 18.1),
    ("bahrain", 26.1, 50.6),
    ("paris", 48.9, 2.4),
    ("oregon", 45.8, -119.7),
];
const EARTH_RADIUS_KM: f64 = 6_371.0;
/// The speed of light in fiber.
const KM_PER_SECOND: f64 = 200_000.0;
/// How much longer cables are than the shortest route.
const DETOUR: f64 = 1.7;
/// The round trip between two zones of one region.
const BETWEEN_ZONES: Duration = Duration::from_millis(1);
/// The share of datagrams that is lost between two regions.
const LOSS: f64 = 0.01;
/// The largest jitter, as a share of the delay. Datagrams overtake each other because of it.
const JITTER: f64 = 0.04;

/// Sites, numbered from 0, and the network between them. Each site is a local network.
#[derive(Clone, Debug)]
pub struct Regions {
    names: Vec<String>,
    /// What the distance adds to the round trip of a local network.
    round_trips: Vec<Vec<Duration>>,
    /// The share of datagrams that is lost between two sites.
    pub loss: f64,
}

impl Regions {
    /// Up to 15 regions around the world, with 1% loss between them. The first two are on either
    /// side of the Atlantic.
    pub fn around_the_world(count: usize) -> Regions {
        let cities = &CITIES[..count];
        let row = |from| cities.iter().map(|to| round_trip_between(from, to)).collect();
        Regions {
            names: cities.iter().map(|(name, ..)| (*name).to_owned()).collect(),
            round_trips: cities.iter().map(row).collect(),
            loss: LOSS,
        }
    }

    /// The zones of one region, a millisecond apart and without loss.
    pub fn zones_of_one(count: usize) -> Regions {
        let between = |from, to| if from == to { Duration::ZERO } else { BETWEEN_ZONES };
        let row = |from| (0..count).map(|to| between(from, to)).collect();
        Regions {
            names: (b'a'..=b'z')
                .take(count)
                .map(|it| format!("eu-west-1{}", char::from(it)))
                .collect(),
            round_trips: (0..count).map(row).collect(),
            loss: 0.0,
        }
    }

    /// The number of sites.
    pub fn count(&self) -> usize {
        self.names.len()
    }

    /// The name of a site, for the `zone` setting.
    pub fn name(&self, site: usize) -> &str {
        &self.names[site]
    }

    /// The delay and the loss of datagrams from one site to another.
    pub fn faults(&self, from: usize, to: usize) -> Faults {
        let local = Faults::NONE;
        if from == to {
            return local;
        }
        let one_way = self.round_trips[from][to] / 2;
        let delay = local.delay.start + one_way..local.delay.end + one_way.mul_f64(1.0 + JITTER);
        local.with_delay(delay).with_loss(self.loss)
    }

    /// Sets up this network in a simulation. [`Engine::place`] then puts addresses at the sites.
    pub fn connect(&self, engine: &mut Engine) {
        for from in 0..self.count() {
            for to in 0..self.count() {
                engine.connect_sites(from, to, self.faults(from, to));
            }
        }
    }
}

/// The round trip along a great circle (by the haversine formula), with the usual detours.
fn round_trip_between(from: &(&str, f64, f64), to: &(&str, f64, f64)) -> Duration {
    let haversine = |degrees: f64| (degrees.to_radians() / 2.0).sin().powi(2);
    let (_, from_latitude, from_longitude) = from;
    let (_, to_latitude, to_longitude) = to;
    let narrowing = from_latitude.to_radians().cos() * to_latitude.to_radians().cos();
    let sum = haversine(to_latitude - from_latitude)
        + narrowing * haversine(to_longitude - from_longitude);
    let km = 2.0 * EARTH_RADIUS_KM * sum.sqrt().asin();
    // Whole milliseconds, so that runs don't depend on the last digits of a sine.
    Duration::from_millis((2.0 * km * DETOUR / KM_PER_SECOND * 1e3).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_are_like_those_between_cloud_regions() {
        let world = Regions::around_the_world(15);
        let mut millis: Vec<u128> =
            world.round_trips.iter().flatten().map(Duration::as_millis).collect();
        millis.retain(|millis| *millis > 0);
        millis.sort_unstable();
        assert_eq!(millis.len(), 15 * 14);
        assert!((140..180).contains(&millis[millis.len() / 2]), "{millis:?}");
        assert!(millis[0] < 20 && (280..350).contains(&millis[millis.len() - 1]), "{millis:?}");
    }
}
