//! Encoding rules of value representations (VRs), as defined in `SPEC: PS3.5 §6.2` and `SPEC: PS3.5
//! §7.1.2`.

/// The two bytes that name a VR. Input may contain codes that the standard does not define.
pub type VrCode = [u8; 2];

/// Returns whether an explicit VR header with this VR has a 32-bit length field.
pub(crate) fn has_long_length(vr: VrCode) -> bool {
    matches!(
        &vr,
        b"OB"
            | b"OD"
            | b"OF"
            | b"OL"
            | b"OV"
            | b"OW"
            | b"SQ"
            | b"SV"
            | b"UC"
            | b"UN"
            | b"UR"
            | b"UT"
            | b"UV"
    )
}

/// Returns whether the standard defines this VR.
pub(crate) fn is_standard(vr: VrCode) -> bool {
    const SHORT: [&VrCode; 21] = [
        b"AE", b"AS", b"AT", b"CS", b"DA", b"DS", b"DT", b"FD", b"FL", b"IS", b"LO", b"LT", b"PN",
        b"SH", b"SL", b"SS", b"ST", b"TM", b"UI", b"UL", b"US",
    ];
    has_long_length(vr) || SHORT.contains(&&vr)
}

/// Returns whether the code has the form of a VR, which is two upper-case letters.
pub fn is_well_formed(vr: VrCode) -> bool {
    vr.iter().all(u8::is_ascii_uppercase)
}

/// Pads a text value to an even length: a UID with a null byte, and any other text with a space.
pub fn pad(vr: VrCode, value: &mut Vec<u8>) {
    if !value.len().is_multiple_of(2) {
        value.push(if &vr == b"UI" { 0 } else { b' ' });
    }
}

/// Returns the size of the units whose byte order depends on the transfer syntax, or 1 if there are
/// none.
pub fn word_size_bytes(vr: VrCode) -> usize {
    match &vr {
        b"US" | b"SS" | b"OW" | b"AT" => 2,
        b"UL" | b"SL" | b"FL" | b"OF" | b"OL" => 4,
        b"FD" | b"OD" | b"UV" | b"SV" | b"OV" => 8,
        _ => 1,
    }
}

/// Returns whether Specific Character Set applies to values with this VR (`SPEC: PS3.5 §6.1.2.3`).
pub fn is_affected_by_charset(vr: VrCode) -> bool {
    matches!(&vr, b"LO" | b"LT" | b"PN" | b"SH" | b"ST" | b"UC" | b"UT")
}
