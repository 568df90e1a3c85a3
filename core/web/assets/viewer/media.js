// Presents PDF documents and video with the browser's own viewer and player.

import { stringValue } from "./dicom.js";
import { createElement, createObjectUrl } from "../dom.js";
import { authentication, fetchBlob, send } from "../http.js";
import { Tag } from "./tags.js";

const PDF = "application/pdf";
const MP4 = "video/mp4";
/** Matches the MPEG-2, H.264 and HEVC transfer syntaxes, including their fragmentable variants. */
const VIDEO_TRANSFER_SYNTAX = /^1\.2\.840\.10008\.1\.2\.4\.10[0-8](\.1)?$/;

export const isPdf = (instance) =>
  stringValue(instance, Tag.MIMETypeOfEncapsulatedDocument).toLowerCase() === PDF;

export const isVideo = (instance) =>
  VIDEO_TRANSFER_SYNTAX.test(stringValue(instance, Tag.AvailableTransferSyntaxUID));

export async function loadPdf({ instance, url }, { canDownload, signal }) {
  if (navigator.pdfViewerEnabled === false && !canDownload) {
    throw new Error("This browser cannot display PDF documents. Use a desktop browser.");
  }
  const content = await fetchBlob(`${url}/rendered`, PDF, signal);
  // A blob has the origin of this page. Its type is fixed here, so that it can never run as HTML.
  const objectUrl = createObjectUrl(new Blob([content], { type: PDF }), signal);
  if (navigator.pdfViewerEnabled === false) {
    const note = createElement("p", "This browser cannot display PDF documents within a page. ", {
      className: "report",
    });
    note.append(createElement("a", "Save the PDF", { href: objectUrl, download: "document.pdf" }));
    return note;
  }
  return createElement("iframe", undefined, {
    // The toolbar of the PDF viewer has a download button.
    src: `${objectUrl}#navpanes=0&view=FitH${canDownload ? "" : "&toolbar=0"}`,
    title: stringValue(instance, Tag.DocumentTitle) || "PDF document",
  });
}

/** Returns a video player. `onError` receives the failures that occur after it has been returned. */
export async function loadVideo({ url }, { canDownload, signal, onError }) {
  const path = `${url}/rendered?accept=${MP4}`;
  // A player streams the video, but it cannot send the header that a share link requires.
  const source = authentication.headers.Authorization
    ? createObjectUrl(await fetchBlob(path, MP4, signal), signal)
    : path;
  const video = createElement("video", undefined, {
    controls: true,
    playsInline: true,
    // In these modes, the video would be shown without the patient banner.
    disablePictureInPicture: true,
    disableRemotePlayback: true,
  });
  video.setAttribute("controlslist", canDownload ? "nofullscreen" : "nofullscreen nodownload");
  const explainFailure = async () => {
    // The player does not report the gateway's response, so repeat the request.
    const response = await send(path, MP4, signal);
    await response.body.cancel();
    throw new Error("This browser cannot play the format of the video.");
  };
  video.addEventListener("error", () => explainFailure().catch(onError), { signal });
  signal.addEventListener("abort", () => {
    video.removeAttribute("src");
    video.load();
  });
  video.src = source;
  return video;
}
