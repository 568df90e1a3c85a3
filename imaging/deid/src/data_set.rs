//! Traverses a data set and writes the elements that the rules permit.
//!
//! A misread length could place identifying bytes in a retained value. This module therefore also
//! requires that tags ascend, and that each container ends exactly where it says.
//!
//! Sequences and items are written with undefined lengths, so none of them is buffered.

use std::collections::VecDeque;

use bytes::Bytes;
use pacsvault_dicom::{
    Encoding, UNDEFINED_LENGTH,
    dataset::{DataSet, Element},
    parser::walker::{DEPTH_MAX, ElementLocation, Token},
    part10::FileMeta,
    tags,
    vr::{self, VrCode},
};

use crate::{
    error::{Error, Exclusion, require},
    input::Input,
    output::Output,
    pixel_data::{Compression, Dimensions, PixelCopy},
    private::{PRIVATE_BYTES_MAX, PrivateBlocks},
    project::{Project, Subject, VALUE_BYTES_MAX},
    screening::Screening,
    table::{Action, EDITION, Rule},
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
    private_loss: Option<&'static str>,
    dimensions: Dimensions,
    new_instance_uid: String,
    pixel_copy: Option<PixelCopy>,
    has_pixel_data: bool,
    has_ended: bool,
}

/// The top-level data set, a sequence or an item.
#[derive(Default)]
struct Container {
    /// If this is false, the container is traversed only to find its end.
    is_retained: bool,
    last_tag: Option<u32>,
    private_blocks: PrivateBlocks,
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
                is_retained: true,
                ..Container::default()
            },
            parents: Vec::new(),
            additions: additions(project, subject).elements.into(),
            screening: Screening::default(),
            private_loss: None,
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

    /// See [`crate::Deidentified::private_loss`].
    pub fn private_loss(&self) -> Option<&'static str> {
        self.screening
            .is_mosaic
            .then_some("mosaic")
            .or(self.private_loss)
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
        let is_retained = self.current.is_retained;
        let token = self.input.read_token().await.map_err(|error| match error {
            Error::Excluded(_) if self.parents.len() >= 2 * DEPTH_MAX => Exclusion::TooLarge.into(),
            error => error,
        });
        match token? {
            Token::Element(header) if is_retained => self.filter_element(header).await,
            Token::Item(item) if is_retained => {
                self.output.item(UNDEFINED_LENGTH);
                self.open(item, true)
            }
            Token::Element(header) | Token::Item(header) => self.discard(header).await,
            Token::Fragment(length) => self.input.skip(length as usize).await,
            Token::End(container) => {
                if is_retained {
                    let is_item = container.tag == tags::ITEM;
                    self.output.delimiter(if is_item {
                        tags::ITEM_DELIMITER
                    } else {
                        tags::SEQUENCE_DELIMITER
                    });
                }
                self.current = self.parents.pop().ok_or(Exclusion::Malformed)?;
                Ok(())
            }
            Token::RedundantDelimiter | Token::Padding | Token::Trailer => {
                Err(Exclusion::Malformed.into())
            }
        }
    }

    fn open(&mut self, header: ElementLocation, is_retained: bool) -> Result<(), Error> {
        self.input
            .walker
            .enter(header)
            .map_err(|_| Exclusion::TooLarge)?;
        self.parents.push(std::mem::take(&mut self.current));
        self.current.is_retained = is_retained;
        Ok(())
    }

    async fn discard(&mut self, header: ElementLocation) -> Result<(), Error> {
        match header.length {
            Some(length) => self.input.skip(length as usize).await,
            None => self.open(header, false),
        }
    }

    async fn filter_element(&mut self, header: ElementLocation) -> Result<(), Error> {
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
        let Some(rule) = self.find_rule(header).await? else {
            return self.discard(header).await;
        };
        if rule.action(options) == Action::Empty {
            self.output.header(tag, rule.vr, 0);
            return self.discard(header).await;
        }
        let declared_vr = self.input.walker.declared_vr();
        require(!header.encoding.explicit || declared_vr.is_some_and(vr::is_well_formed))?;
        let Some(vr) = output_vr(declared_vr, rule) else {
            return self.discard(header).await;
        };
        if &vr == b"SQ" {
            self.output.header(tag, vr, UNDEFINED_LENGTH);
            return self.open(header, true);
        }
        self.filter_value(header, rule, vr).await
    }

    /// Returns `None` if the element is removed.
    async fn find_rule(&mut self, header: ElementLocation) -> Result<Option<Rule>, Error> {
        if (header.tag >> 16).is_multiple_of(2) {
            return Ok(self.project.rule(header.tag));
        }
        let Ok(length @ ..=PRIVATE_BYTES_MAX) = buffered_length(header) else {
            return Ok(None);
        };
        let value = self.input.peek(length).await?;
        let element = self
            .current
            .private_blocks
            .identify(header.tag, value)
            .unwrap_or_default();
        let rule = element.rule.filter(|_| self.project.options().safe_private);
        if rule.is_none() {
            self.private_loss = self.private_loss.or(element.loss);
        }
        Ok(rule)
    }

    async fn filter_value(
        &mut self,
        header: ElementLocation,
        rule: Rule,
        vr: VrCode,
    ) -> Result<(), Error> {
        // A value with the VR `UN` is little endian (`SPEC: PS3.5 §6.2.2`).
        let is_big_endian = header.encoding.big_endian && &header.vr != b"UN";
        if is_big_endian != self.encoding.big_endian && !values::is_text(vr) {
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
fn buffered_length(header: ElementLocation) -> Result<usize, Exclusion> {
    let length = header.length.ok_or(Exclusion::Malformed)? as usize;
    (length <= VALUE_BYTES_MAX)
        .then_some(length)
        .ok_or(Exclusion::TooLarge)
}

/// Returns the VR to write, or `None` if the element does not contain the expected kind of data.
fn output_vr(declared: Option<VrCode>, rule: Rule) -> Option<VrCode> {
    match declared.filter(|vr| vr != b"UN") {
        None if rule.other_vr.is_some() => Some(*b"UN"),
        None => Some(rule.vr),
        Some(vr) if vr == rule.vr || Some(vr) == rule.other_vr => Some(vr),
        Some(vr) => {
            (CONFUSED_VRS.contains(&vr) && CONFUSED_VRS.contains(&rule.vr)).then_some(rule.vr)
        }
    }
}

/// Returns the pseudonym and the description of the method, in tag order (`SPEC: PS3.15 §E.1.1`).
fn additions(project: &Project, subject: &Subject) -> DataSet {
    let options = project.options();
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
        (options.safe_private, "113111", "Retain Safe Private Option"),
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
    if project.descriptors.is_empty() {
        added.push_bytes(
            DEIDENTIFICATION_METHOD,
            format!("pacsvault, PS3.15 {EDITION} Table E.1-1"),
        );
        added.push_items(DEIDENTIFICATION_METHOD_CODE_SEQUENCE, codes);
    } else {
        // The profile permits descriptors only if they have been cleaned, so its codes do not apply.
        let mut method = vec!["pacsvault, deviates from PS3.15 by keeping"];
        method.extend(project.descriptors.iter().map(|kept| kept.keyword));
        added.push_bytes(DEIDENTIFICATION_METHOD, method.join("\\"));
    }
    added.push_bytes(LONGITUDINAL_TEMPORAL_INFORMATION_MODIFIED, dates);
    added
}
