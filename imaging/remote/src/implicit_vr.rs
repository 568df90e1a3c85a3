//! Encodes a file with native pixel data in Implicit VR Little Endian, which needs no image codec.

use std::io::{self, BufWriter, Read, Write};

use bytes::{Buf, Bytes};
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_dicom::{
    Encoding,
    reencode::{ElementReader, Output},
};
use pacsvault_ports::{file_stream::FileStream, trace_context::TraceContext};
use tokio::{runtime::Handle, sync::mpsc};

const CHUNK_BYTES: usize = 64 << 10;

/// Returns the data set of `file`. The stream ends with an error unless all of it was converted.
pub(crate) fn to_implicit_vr(file: FileStream) -> FileStream {
    let (sender, mut receiver) = mpsc::channel(1);
    let mut input = StreamReader {
        file: file.fuse().boxed(),
        chunk: Bytes::new(),
        context: TraceContext::current(),
    };
    let conversion = tokio::task::spawn_blocking(move || {
        let mut writer = BufWriter::with_capacity(CHUNK_BYTES, ChannelWriter(sender));
        let mut output = Output {
            encoding: Encoding::IMPLICIT_LITTLE,
            writer: &mut writer,
        };
        ElementReader::open(&mut input)
            .and_then(|mut reader| reader.copy_data_set(&mut output))
            .map_err(|error| error.downcast().unwrap_or_else(io::Error::other))?;
        writer.flush()
    });
    let failure = stream::once(async { conversion.await? }).try_filter_map(|()| async { Ok(None) });
    stream::poll_fn(move |context| receiver.poll_recv(context))
        .map(Ok)
        .chain(failure)
        .boxed()
}

struct StreamReader {
    file: FileStream,
    chunk: Bytes,
    context: TraceContext,
}

impl Read for StreamReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty()
            && let Some(chunk) =
                Handle::current().block_on(self.context.clone().attach(self.file.try_next()))?
        {
            self.chunk = chunk;
        }
        (&mut self.chunk).reader().read(buffer)
    }
}

struct ChannelWriter(mpsc::Sender<Bytes>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .blocking_send(Bytes::copy_from_slice(bytes))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
