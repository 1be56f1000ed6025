// The editor: CodeMirror, bound to a Yjs text.

import { standardKeymap } from "@codemirror/commands";
import { EditorState } from "@codemirror/state";
import { EditorView, keymap, placeholder } from "@codemirror/view";
import { yCollab, ySyncAnnotation, yUndoManagerKeymap } from "y-codemirror.next";
import * as Y from "yjs";
import { Connection } from "./connection.js";
import { TEXT } from "./protocol.js";

/** In UTF-16 code units, which take up to three bytes each. */
const LENGTH_MAX = 2_000_000;

/** @param {string} id */
function element(id) {
  const found = document.getElementById(id);
  if (!found) throw new Error(`the page has no #${id}`);
  return found;
}

const name = new URLSearchParams(location.search).get("doc") || "notes";
document.title = element("name").textContent = name;

const doc = new Y.Doc();
const url = `${location.origin.replace("http", "ws")}/documents/${encodeURIComponent(name)}`;
const connection = new Connection(doc, url, (status, detail) => {
  element("status").className = status.toLowerCase();
  element("status").textContent = detail ? `${status}: ${detail}` : status;
});
addEventListener("beforeunload", (event) => {
  if (connection.unsaved) event.preventDefault();
});

// Remote edits always apply, so a merge can exceed the limit. Deleting must then still work.
const lengthLimit = EditorState.transactionFilter.of((edit) => {
  if (!edit.docChanged || edit.annotation(ySyncAnnotation)) return edit;
  const fits = edit.newDoc.length <= Math.max(LENGTH_MAX, edit.startState.doc.length);
  element("alert").textContent = fits ? "" : `A document holds at most ${LENGTH_MAX.toLocaleString("en")} characters.`;
  return fits ? edit : [];
});

new EditorView({
  parent: element("editor"),
  extensions: [
    yCollab(doc.getText(TEXT), null),
    keymap.of([...yUndoManagerKeymap, ...standardKeymap]),
    lengthLimit,
    placeholder("Type here, and open this page in another window."),
    EditorView.lineWrapping,
    EditorView.contentAttributes.of({ "aria-label": "Document" }),
  ],
}).focus();
