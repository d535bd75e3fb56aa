//! The variable-length integers of Go's [`encoding/binary`](https://pkg.go.dev/encoding/binary): LEB128, with zigzag
//! encoding for signed numbers.

/// Maximum length of an encoded number in bytes.
pub(crate) const MAX_VARINT_BYTES: usize = 10;

/// Removes a number from the start of `bytes`. Returns `None` if there is no complete one.
pub(crate) fn take_unsigned(bytes: &mut &[u8]) -> Option<u64> {
    let length = bytes.iter().take(MAX_VARINT_BYTES).position(|byte| byte & 0x80 == 0)? + 1;
    let (number, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(number.iter().rev().fold(0, |value, byte| (value << 7) | u64::from(byte & 0x7f)))
}

pub(crate) fn take_signed(bytes: &mut &[u8]) -> Option<i64> {
    take_unsigned(bytes).map(|zigzag| (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

pub(crate) fn put_unsigned(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    bytes.push(value.to_le_bytes()[0]);
}

pub(crate) fn put_signed(bytes: &mut Vec<u8>, value: i64) {
    put_unsigned(bytes, ((value << 1) ^ (value >> 63)).cast_unsigned());
}
