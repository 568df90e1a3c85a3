//! Traverses a data set and writes the elements that the rules permit.
//!
//! The parsers of `pacsvault_dicom` tolerate defects so that every instance can be stored and
//! viewed. This traversal does not, because a misread length could place identifying bytes in a
//! retained value. Tags must ascend, and each container must end exactly where it says.
//!
//! Sequences and items are written with undefined lengths, so none of them is buffered.

use std::collections::VecDeque;

use bytes::Bytes;
use pacsvault_dicom::{
    Encoding, UNDEFINED_LENGTH,
    dataset::{DataSet, Element},
    parser::{element::ElementHeader, strict::DEPTH_MAX},
    part10::FileMeta,
    tags,
    vr::{self, VrCode},
};

use crate::{
    error::{Error, Exclusion, require},
    input::Input,
    output::Output,
    pixel_data::{Compression, Dimensions, PixelCopy},
    project::{Project, Subject, VALUE_BYTES_MAX},
    screening::Screening,
    table::{Action, EDITION, Options, Rule},
    values,
};

const PATIENT_IDENTITY_REMOVED: u32 = 0x0012_0062;
const DEIDENTIFICATION_METHOD: u32 = 0x0012_0063;
const DEIDENTIFICATION_METHOD_CODE_SEQUENCE: u32 = 0x0012_0064;
const LONGITUDINAL_TEMPORAL_INFORMATION_MODIFIED: u32 = 0x0028_0303;
/// The VRs that devices use in place of each other. Any other mismatch can mean that a name or a
/// date has an incorrect tag.
const CONFUSED_VRS: [VrCode; 5] = [*b"CS", *b"DS", *b"IS", *b"LO", *b"SH"];

pub(crate) struct DataSetFilter {
    project: Project,
    subject: Subject,
    input: Input,
    output: Output,
    /// The encoding of the top level of the input, and of the whole output.
    encoding: Encoding,
    compression: Compression,
    current: Container,
    /// The containers that enclose `current`, outermost first.
    parents: Vec<Container>,
    /// The new top-level elements that have not been written, in tag order.
    additions: VecDeque<Element>,
    screening: Screening,
    dimensions: Dimensions,
    new_instance_uid: String,
    pixel_copy: Option<PixelCopy>,
    has_pixel_data: bool,
    has_ended: bool,
}

/// The top-level data set, a sequence or an item.
#[derive(Clone, Copy)]
struct Container {
    is_sequence: bool,
    /// If this is false, the container is traversed only to find its end.
    is_retained: bool,
    encoding: Encoding,
    /// `None` if the container ends with a delimiter or with the file.
    end_offset: Option<u64>,
    last_tag: Option<u32>,
}

impl Container {
    fn delimiter(self) -> u32 {
        if self.is_sequence {
            tags::SEQUENCE_DELIMITER
        } else {
            tags::ITEM_DELIMITER
        }
    }
}

impl DataSetFilter {
    pub fn new(
        input: Input,
        encoding: Encoding,
        compression: Compression,
        project: &Project,
        subject: &Subject,
    ) -> Self {
        Self {
            project: project.clone(),
            subject: subject.clone(),
            input,
            output: Output::new(encoding),
            encoding,
            compression,
            current: Container {
                is_sequence: false,
                is_retained: true,
                encoding,
                end_offset: None,
                last_tag: None,
            },
            parents: Vec::new(),
            additions: additions(project.options(), subject).elements.into(),
            screening: Screening::default(),
            dimensions: Dimensions::default(),
            new_instance_uid: String::new(),
            pixel_copy: None,
            has_pixel_data: false,
            has_ended: false,
        }
    }

    /// Returns at least `size_bytes` of the output, or all that remains of it. The filter must not
    /// be used after an error.
    pub async fn read(&mut self, size_bytes: usize) -> Result<Bytes, Error> {
        while !self.has_ended && self.output.size_bytes() < size_bytes {
            self.step().await?;
        }
        Ok(self.output.take())
    }

    /// Returns the new preamble and File Meta Information. Fails unless an acceptable SOP Class UID
    /// and the SOP Instance UID have been read.
    pub fn file_meta(&self, syntax: &str) -> Result<Bytes, Exclusion> {
        let sop_class = self.screening.sop_class()?;
        require(!self.new_instance_uid.is_empty() && !self.new_instance_uid.contains('\\'))?;
        Ok(FileMeta::new(sop_class, &self.new_instance_uid, syntax)
            .encode()
            .into())
    }

    async fn step(&mut self) -> Result<(), Error> {
        if let Some(copy) = &mut self.pixel_copy {
            if copy.step(&mut self.input, &mut self.output).await? {
                self.pixel_copy = None;
            }
            return Ok(());
        }
        if self.parents.is_empty() && self.input.read_end().await? {
            require(self.has_pixel_data == self.dimensions.is_image())?;
            self.write_additions_through(u32::MAX);
            self.has_ended = true;
            return Ok(());
        }
        if self.current.end_offset == Some(self.input.offset()) {
            return self.close();
        }
        let header = self.input.read_header(self.current.encoding).await?;
        self.check_bounds(header)?;
        if header.tag == self.current.delimiter() {
            require(self.current.end_offset.is_none() && header.length == 0)?;
            return self.close();
        }
        if self.current.is_sequence {
            require(header.tag == tags::ITEM)?;
        } else {
            require(!tags::is_delimiter(header.tag))?;
        }
        if !self.current.is_retained {
            self.discard(header).await
        } else if self.current.is_sequence {
            self.output.item(UNDEFINED_LENGTH);
            self.open(header, true)
        } else {
            self.filter_element(header).await
        }
    }

    /// Checks that a value ends within the innermost container that has a length.
    fn check_bounds(&self, header: ElementHeader) -> Result<(), Exclusion> {
        let mut containers = self.parents.iter().chain([&self.current]).rev();
        let limit = containers.find_map(|container| container.end_offset);
        let end_offset = self.end_offset(header).unwrap_or(self.input.offset());
        require(limit.is_none_or(|limit| end_offset <= limit))
    }

    fn end_offset(&self, header: ElementHeader) -> Option<u64> {
        (!header.has_undefined_length()).then(|| self.input.offset() + u64::from(header.length))
    }

    fn open(&mut self, header: ElementHeader, is_retained: bool) -> Result<(), Error> {
        if self.parents.len() >= 2 * DEPTH_MAX {
            return Err(Exclusion::TooLarge.into());
        }
        let container = Container {
            is_sequence: header.tag != tags::ITEM,
            is_retained,
            encoding: self.value_encoding(header),
            end_offset: self.end_offset(header),
            last_tag: None,
        };
        self.parents.push(self.current);
        self.current = container;
        Ok(())
    }

    fn close(&mut self) -> Result<(), Error> {
        if self.current.is_retained {
            self.output.delimiter(self.current.delimiter());
        }
        self.current = self.parents.pop().ok_or(Exclusion::Malformed)?;
        Ok(())
    }

    /// A value with the VR `UN` is encoded in Implicit VR Little Endian (`SPEC: PS3.5 §6.2.2`).
    fn value_encoding(&self, header: ElementHeader) -> Encoding {
        if header.vr == Some(*b"UN") {
            Encoding::IMPLICIT_LITTLE
        } else {
            self.current.encoding
        }
    }

    async fn discard(&mut self, header: ElementHeader) -> Result<(), Error> {
        if header.has_undefined_length() {
            self.open(header, false)
        } else {
            self.input.skip(header.length as usize).await
        }
    }

    async fn filter_element(&mut self, header: ElementHeader) -> Result<(), Error> {
        let tag = header.tag;
        require(self.current.last_tag < Some(tag))?;
        self.current.last_tag = Some(tag);
        let is_top_level = self.parents.is_empty();
        if is_top_level && self.write_additions_through(tag) {
            return self.discard(header).await;
        }
        if is_top_level && tags::is_pixel_data(tag) {
            require(!self.has_pixel_data)?;
            self.has_pixel_data = true;
            let copy = PixelCopy::begin(
                header,
                self.compression,
                &self.dimensions,
                &mut self.input,
                &mut self.output,
            )
            .await?;
            self.pixel_copy = Some(copy);
            return Ok(());
        }
        if Screening::inspects(tag, is_top_level) {
            let value = self.input.peek(buffered_length(header)?).await?;
            self.screening
                .inspect(tag, value, self.project.reviewed_sop_classes())?;
        }
        let options = self.project.options();
        let Some(rule) = Rule::find(tag, options) else {
            return self.discard(header).await;
        };
        if rule.action(options) == Action::Empty {
            self.output.header(tag, rule.vr, 0);
            return self.discard(header).await;
        }
        let Some(vr) = output_vr(header, rule) else {
            return self.discard(header).await;
        };
        if &vr == b"SQ" {
            self.output.header(tag, vr, UNDEFINED_LENGTH);
            return self.open(header, true);
        }
        self.filter_value(header, rule, vr).await
    }

    async fn filter_value(
        &mut self,
        header: ElementHeader,
        rule: Rule,
        vr: VrCode,
    ) -> Result<(), Error> {
        let has_other_byte_order =
            self.value_encoding(header).big_endian != self.encoding.big_endian;
        if has_other_byte_order && !values::is_text(vr) {
            return Err(Exclusion::UnsupportedEncoding.into());
        }
        let original = self.input.read(buffered_length(header)?).await?;
        let Some(mut value) = self.project.value(&self.subject, rule, &original)? else {
            return Ok(());
        };
        if self.parents.is_empty() {
            self.dimensions.record(header.tag, &value, self.encoding);
            if header.tag == tags::SOP_INSTANCE_UID {
                self.new_instance_uid = String::from_utf8_lossy(&value).into_owned();
            }
        }
        vr::pad(vr, &mut value);
        self.output.element(header.tag, vr, &value);
        Ok(())
    }

    /// Writes the new elements up to and including `tag`. Returns whether one of them has that tag.
    fn write_additions_through(&mut self, tag: u32) -> bool {
        let count = self.additions.partition_point(|element| element.tag <= tag);
        let due = DataSet {
            elements: self.additions.drain(..count).collect(),
        };
        self.output.raw(&due.write(self.encoding));
        due.get(tag).is_some()
    }
}

/// Returns the length of a value that must be read into memory.
fn buffered_length(header: ElementHeader) -> Result<usize, Exclusion> {
    require(!header.has_undefined_length())?;
    let length = header.length as usize;
    (length <= VALUE_BYTES_MAX)
        .then_some(length)
        .ok_or(Exclusion::TooLarge)
}

/// Returns the VR to write, or `None` if the element does not contain the expected kind of data.
fn output_vr(header: ElementHeader, rule: Rule) -> Option<VrCode> {
    match header.vr.filter(|vr| vr != b"UN") {
        None if rule.other_vr.is_some() => Some(*b"UN"),
        None => Some(rule.vr),
        Some(vr) if vr == rule.vr || Some(vr) == rule.other_vr => Some(vr),
        Some(vr) => {
            (CONFUSED_VRS.contains(&vr) && CONFUSED_VRS.contains(&rule.vr)).then_some(rule.vr)
        }
    }
}

/// Returns the pseudonym and the description of the method, in tag order (`SPEC: PS3.15 §E.1.1`).
fn additions(options: Options, subject: &Subject) -> DataSet {
    let methods = [
        (true, "113100", "Basic Application Confidentiality Profile"),
        (
            options.shifted_dates,
            "113107",
            "Retain Longitudinal Temporal Information Modified Dates Option",
        ),
        (
            options.patient_characteristics,
            "113108",
            "Retain Patient Characteristics Option",
        ),
        (
            options.device_identity,
            "113109",
            "Retain Device Identity Option",
        ),
    ];
    let mut codes = Vec::new();
    for (is_used, value, meaning) in methods {
        if is_used {
            let mut code = DataSet::default();
            code.push_bytes(tags::CODE_VALUE, value);
            code.push_bytes(tags::CODING_SCHEME_DESIGNATOR, "DCM");
            code.push_bytes(tags::CODE_MEANING, meaning);
            codes.push(code);
        }
    }
    let dates = if options.shifted_dates {
        "MODIFIED"
    } else {
        "REMOVED"
    };
    let mut added = DataSet::default();
    added.push_bytes(tags::PATIENT_NAME, subject.pseudonym());
    added.push_bytes(tags::PATIENT_ID, subject.pseudonym());
    added.push_bytes(PATIENT_IDENTITY_REMOVED, "YES");
    added.push_bytes(
        DEIDENTIFICATION_METHOD,
        format!("pacsvault, PS3.15 {EDITION} Table E.1-1"),
    );
    added.push_items(DEIDENTIFICATION_METHOD_CODE_SEQUENCE, codes);
    added.push_bytes(LONGITUDINAL_TEMPORAL_INFORMATION_MODIFIED, dates);
    added
}
