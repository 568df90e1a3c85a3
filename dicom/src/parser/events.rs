//! Reports the elements of a data set as events, while its bytes are streamed.
//!
//! # Invariants
//!
//! - The events do not depend on how the input is split into chunks.
//! - Only the values that the caller selects are buffered, one at a time.

pub use super::walker::ElementLocation;
use super::walker::{ChunkWalker, MalformedDataSet, Piece, Token};
use crate::{encoding::Encoding, tags};

pub(crate) enum Event {
    /// An element that is not a sequence, with its value if the caller selected it.
    Element(ElementLocation, Option<Vec<u8>>),
    SequenceStart(ElementLocation),
    ItemStart,
    ItemEnd,
    SequenceEnd,
    /// The header of the top-level pixel data. No events follow.
    PixelData(ElementLocation),
    /// The remaining bytes are padding. No events follow.
    Padding,
}

pub(crate) struct EventParser {
    chunks: ChunkWalker,
    /// The element that is being received, with its value so far if it was selected.
    element: Option<(ElementLocation, Option<Vec<u8>>)>,
}

impl EventParser {
    /// Creates a parser whose input starts with the top-level element at `offset`.
    pub fn new(encoding: Encoding, offset: u64) -> Self {
        Self {
            chunks: ChunkWalker::new(encoding, offset),
            element: None,
        }
    }

    pub fn offset(&self) -> u64 {
        self.chunks.offset()
    }

    pub fn is_at_top_level(&self) -> bool {
        self.chunks.walker.is_at_top_level()
    }

    /// Returns whether the data set can end at the current offset.
    pub fn is_between_elements(&self) -> bool {
        self.chunks.can_end()
    }

    /// Returns the received length of the selected value that is incomplete.
    pub fn buffered_bytes(&self) -> usize {
        self.element
            .as_ref()
            .and_then(|(_, value)| value.as_ref())
            .map_or(0, Vec::len)
    }

    /// Advances to the last byte of a value that is being skipped. Returns the number of bytes that
    /// the caller must leave out of the input.
    pub fn skip_ahead(&mut self) -> u64 {
        let is_selected = matches!(self.element, Some((_, Some(_))));
        if is_selected || tags::is_pixel_data(self.chunks.walker.top_level_tag()) {
            return 0;
        }
        self.chunks
            .skip(self.chunks.missing_bytes().saturating_sub(1))
    }

    /// Consumes `input` up to the next event. Returns `None` if more input is needed.
    pub fn next(
        &mut self,
        input: &mut &[u8],
        is_selected: impl Fn(&ElementLocation) -> bool,
    ) -> Result<Option<Event>, MalformedDataSet> {
        loop {
            if let Some((element, value)) =
                self.element.take_if(|_| self.chunks.missing_bytes() == 0)
            {
                return Ok(Some(Event::Element(element, value)));
            }
            let is_top_level = self.is_at_top_level();
            let token = match self.chunks.next(input)? {
                None => return Ok(None),
                Some(Piece::Token(token)) => token,
                Some(Piece::Data(data)) => {
                    if let Some((_, Some(value))) = &mut self.element {
                        value.extend_from_slice(data);
                    }
                    continue;
                }
            };
            return Ok(Some(match token {
                Token::Element(element) if is_top_level && tags::is_pixel_data(element.tag) => {
                    Event::PixelData(element)
                }
                Token::Element(element) if element.is_encapsulated() => continue,
                Token::Element(element) if &element.vr == b"SQ" || element.length.is_none() => {
                    self.chunks.walker.enter(element)?;
                    Event::SequenceStart(element)
                }
                Token::Element(element) => {
                    self.element = Some((element, is_selected(&element).then(Vec::new)));
                    continue;
                }
                Token::Item(item) => {
                    self.chunks.walker.enter(item)?;
                    Event::ItemStart
                }
                Token::End(icon) if icon.is_encapsulated() => Event::Element(icon, None),
                Token::End(item) if item.tag == tags::ITEM => Event::ItemEnd,
                Token::End(_) => Event::SequenceEnd,
                Token::Fragment(_) | Token::RedundantDelimiter => continue,
                Token::Padding | Token::Trailer => Event::Padding,
            }));
        }
    }
}
