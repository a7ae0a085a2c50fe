//! Computes the CRC-32C of two texts in a row from the checksums of each.
//!
//! A checksum is a polynomial over GF(2), modulo the CRC's own. Appending `n` bytes multiplies the first
//! text's checksum by `x^(8n)`. `crc32c::crc32c_combine` builds a matrix for that in each call, which takes
//! longer than decompressing a value would.

use std::sync::LazyLock;

/// Every polynomial here has the constant term in its highest bit.
const ONE: u32 = 1 << 31;

/// `FACTORS[place][digit]` is the factor for appending `digit * 256^place` bytes.
static FACTORS: LazyLock<[[u32; 256]; 4]> = LazyLock::new(|| {
    let mut factors = [[ONE; 256]; 4];
    let mut of_one = ONE >> 8;

    for place in &mut factors {
        for digit in 1..256 {
            place[digit] = multiply(place[digit - 1], of_one);
        }
        of_one = multiply(place[255], of_one);
    }
    factors
});

fn multiply(a: u32, b: u32) -> u32 {
    // If only every fourth bit is set, an ordinary product's carries end in the gaps.
    let every_fourth = |from: u32| 0x1111_1111_1111_1111_u64 << (from % 4);
    let mut product = 0;
    for i in 0..4 {
        for j in 0..4 {
            let part = (u64::from(a) & every_fourth(i)) * (u64::from(b) & every_fourth(j));
            product ^= part & every_fourth(i + j);
        }
    }

    // A CRC without its two inversions reduces the terms from x^32 on.
    let (low_terms, high_terms) = ((product >> 31) as u32, (product << 1) as u32);
    low_terms ^ !crc32c::crc32c_append(!0, &high_terms.to_le_bytes())
}

pub(super) fn concatenate(first: u32, second: u32, second_len: u32) -> u32 {
    let digits = FACTORS.iter().zip(second_len.to_le_bytes()).filter(|(_, digit)| *digit != 0);
    digits.fold(first, |crc, (factors, digit)| multiply(factors[usize::from(digit)], crc)) ^ second
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn agrees_with_the_library(first: u32, second: u32, bits in 0..32_u32, len in 1..u32::MAX) {
        let len = (len >> bits).max(1);
        let expected = crc32c::crc32c_combine(first, second, len as usize);
        proptest::prop_assert_eq!(concatenate(first, second, len), expected);
    }
}
