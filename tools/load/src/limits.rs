//! Performance limits for each scenario and fleet size. `--check` fails if a measurement exceeds
//! its limit.

use crate::{
    options::{Options, Scenario},
    report::Section,
    traffic::Answer,
};

/// Adds to `section` the limits that apply to a fleet of the configured size.
pub(crate) fn apply(options: &Options, scenario: Scenario, section: &mut Section) {
    let backends = match scenario {
        Scenario::Restart if options.agents <= 1000 => 2000,
        _ => 200,
    };
    if !options.check || options.agents > 10_000 || options.backends > backends {
        return;
    }
    let is_small = options.agents <= 3000;
    match scenario {
        Scenario::Calm if options.requests <= 2.0 => {
            section.limit("control_plane_memory_mib", 600.0);
            section.limit("control_plane_cpu_percent", 100.0);
        }
        Scenario::Dead => {
            section.limit(
                "decision_to_agents_p99_ms",
                if is_small { 250.0 } else { 1000.0 },
            );
            if options.agents <= 1000 && options.failing_requests <= 2000.0 {
                let allowed = match options.answer {
                    Answer::Error => 60.0,
                    Answer::Overload => 120.0,
                };
                section.limit("requests_failed", allowed);
            }
        }
        Scenario::Restart => {
            section.limit("in_sync_s", if is_small { 10.0 } else { 60.0 });
            section.limit("attempts_per_agent", 3.0);
        }
        Scenario::Noise => section.limit("cpu_ratio", 1.3),
        Scenario::Burst | Scenario::Partial => section.limit("openings", 0.0),
        Scenario::Calm | Scenario::Degraded | Scenario::Flapping | Scenario::CutOff => {}
    }
}
