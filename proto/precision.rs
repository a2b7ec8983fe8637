//! Rounds the measurements in frequent messages, because their last bits are noise that cannot be compressed.

/// Rounds to within 0.4 %.
pub fn coarse(value: f64) -> f64 {
    with_bits(value, 8)
}

/// Rounds to within 0.025 %. Whole numbers up to 4,096 stay as they are.
pub fn fine(value: f64) -> f64 {
    with_bits(value, 12)
}

fn with_bits(value: f64, significant: u32) -> f64 {
    let dropped = f64::MANTISSA_DIGITS - significant;
    let half_up = value.to_bits().saturating_add(1 << (dropped - 1));
    let rounded = f64::from_bits(half_up >> dropped << dropped);
    if value.is_finite() && rounded.is_finite() {
        rounded
    } else {
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_keeps_to_its_bounds_and_leaves_zero_bytes() {
        for value in (-5000..5000).map(|n| f64::from(n).powi(3) / 7.7e4) {
            assert!((coarse(value) - value).abs() <= 0.004 * value.abs());
            assert!((fine(value) - value).abs() <= 0.00025 * value.abs());
            assert_eq!((coarse(value) as f32).to_le_bytes()[..2], [0, 0]);
        }
        for exact in [0.0, 1.0, 4095.0, f64::MAX, f64::INFINITY] {
            assert_eq!(fine(exact).to_bits(), exact.to_bits());
        }
    }
}
