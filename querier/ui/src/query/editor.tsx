import {
  autocompletion,
  closeBrackets,
  closeBracketsKeymap,
  completionKeymap,
  insertBracket,
} from "@codemirror/autocomplete";
import { defaultKeymap, history, historyKeymap, insertNewlineAndIndent } from "@codemirror/commands";
import { bracketMatching, HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { EditorView, keymap, placeholder } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { PromQLExtension } from "@prometheus-io/codemirror-promql";
import type { RefObject } from "preact";
import { useEffect, useRef } from "preact/hooks";
import { authorizedFetch } from "../api";

const highlight = HighlightStyle.define([
  {
    tag: [tags.function(tags.variableName), tags.keyword, tags.operatorKeyword, tags.modifier],
    color: "var(--accent)",
  },
  { tag: tags.string, color: "var(--good)" },
  { tag: tags.number, color: "var(--warn)" },
  { tag: tags.comment, color: "var(--muted)" },
  { tag: tags.invalid, color: "var(--bad)" },
]);

const theme = EditorView.theme({
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { fontFamily: "var(--mono)" },
  ".cm-content": { padding: "8px 4px", caretColor: "var(--text)" },
  ".cm-placeholder": { color: "var(--muted)" },
  ".cm-tooltip": { background: "var(--card)", border: "1px solid var(--border)", borderRadius: "6px" },
  ".cm-tooltip.cm-tooltip-autocomplete > ul": { fontFamily: "var(--mono)" },
  ".cm-tooltip-autocomplete ul li[aria-selected]": { background: "var(--accent)", color: "var(--card)" },
  ".cm-completionDetail": { fontStyle: "normal", opacity: 0.85 },
});

/** Chromium would give the new text the old one's colour as an inline style, which the content security policy forbids. */
function typeOverSelection(event: InputEvent, view: EditorView): boolean {
  // Only Chromium has this method on a shadow root.
  const selection = (view.root as Partial<Document>).getSelection?.();
  if (event.inputType !== "insertText" || !event.cancelable || !event.data || !selection?.rangeCount) return false;
  const range = selection.getRangeAt(0);
  if (range.collapsed) return false;
  // The editor's own selection can lag behind the browser's.
  if (view.state.selection.main.empty) {
    const anchor = view.posAtDOM(range.startContainer, range.startOffset);
    view.dispatch({ selection: { anchor, head: view.posAtDOM(range.endContainer, range.endOffset) } });
  }
  const { state } = view;
  view.dispatch(
    insertBracket(state, event.data) ?? state.update(state.replaceSelection(event.data), { userEvent: "input.type" }),
  );
  return true;
}

export interface EditorHandle {
  text: () => string;
  replace: (text: string) => void;
  /** Inserts at the cursor. */
  insert: (text: string) => void;
}

function handleOf(view: EditorView): EditorHandle {
  const text = () => view.state.doc.toString();
  return {
    text,
    replace: (insert) => {
      if (insert !== text().trim()) view.dispatch({ changes: { from: 0, to: view.state.doc.length, insert } });
    },
    insert: (insert) => {
      view.dispatch(view.state.replaceSelection(insert));
      // A dialog keeps the focus until it has closed.
      requestAnimationFrame(() => view.focus());
    },
  };
}

interface Props {
  /** Replaces the text whenever it changes. */
  value: string;
  tenant: string;
  handle: RefObject<EditorHandle | null>;
  onRun: () => void;
}

/** A PromQL editor with completion and errors in place. Completions are cached, so use one per tenant. */
export function Editor(props: Props) {
  const [host, latest] = [useRef<HTMLDivElement>(null), useRef(props)];
  latest.current = props;
  useEffect(() => {
    // In a shadow root CodeMirror uses constructed style sheets, which the content security policy allows.
    const root = (host.current as HTMLElement).attachShadow({ mode: "open" });
    // Suggestions are most needed during an outage.
    const partial = (address: string) => `${address}${address.includes("?") ? "&" : "?"}partial_response=true`;
    const fetchFn = (address: RequestInfo, init?: RequestInit) =>
      authorizedFetch(typeof address === "string" ? partial(address) : address, init, latest.current.tenant);
    const remote = { url: ".", fetchFn, lookbackInterval: 3 * 3_600_000 };
    const run = () => {
      latest.current.onRun();
      return true;
    };
    const view = new EditorView({
      root,
      parent: root,
      doc: latest.current.value,
      extensions: [
        keymap.of([{ key: "Enter", run, shift: insertNewlineAndIndent }]),
        keymap.of([...closeBracketsKeymap, ...defaultKeymap, ...historyKeymap, ...completionKeymap]),
        new PromQLExtension().setComplete({ remote }).asExtension(),
        autocompletion({ selectOnOpen: false, icons: false }),
        [history(), bracketMatching(), closeBrackets(), syntaxHighlighting(highlight), theme],
        placeholder("PromQL. Enter runs it, Shift+Enter adds a line."),
        EditorView.lineWrapping,
        EditorView.domEventHandlers({ beforeinput: typeOverSelection }),
        EditorView.contentAttributes.of({ "aria-label": "PromQL expression", tabindex: "0" }),
      ],
    });
    view.dispatch({ selection: { anchor: view.state.doc.length } });
    latest.current.handle.current = handleOf(view);
    return () => view.destroy();
  }, []);
  useEffect(() => props.handle.current?.replace(props.value), [props.value, props.handle]);
  return <div class="editor" ref={host} />;
}
