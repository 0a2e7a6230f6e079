import { autocompletion, closeBrackets, closeBracketsKeymap, completionKeymap } from "@codemirror/autocomplete";
import { defaultKeymap, history, historyKeymap, insertNewlineAndIndent } from "@codemirror/commands";
import { bracketMatching, HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { EditorView, keymap, placeholder } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { PromQLExtension } from "@prometheus-io/codemirror-promql";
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

interface Props {
  /** Replaces the text whenever it changes. */
  value: string;
  onChange: (text: string) => void;
  onRun: () => void;
}

/** A PromQL editor with completion and errors in place. Completions are cached, so use one per tenant. */
export function Editor(props: Props) {
  const [host, view, latest] = [useRef<HTMLDivElement>(null), useRef<EditorView | null>(null), useRef(props)];
  latest.current = props;
  useEffect(() => {
    // In a shadow root CodeMirror uses constructed style sheets, which the content security policy allows.
    const root = (host.current as HTMLElement).attachShadow({ mode: "open" });
    const remote = { url: ".", fetchFn: authorizedFetch, lookbackInterval: 3 * 3_600_000 };
    const run = () => {
      latest.current.onRun();
      return true;
    };
    view.current = new EditorView({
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
        EditorView.contentAttributes.of({ "aria-label": "PromQL expression", tabindex: "0" }),
        EditorView.updateListener.of(
          (update) => update.docChanged && latest.current.onChange(update.state.doc.toString()),
        ),
      ],
    });
    return () => view.current?.destroy();
  }, []);
  useEffect(() => {
    const doc = view.current?.state.doc;
    if (doc && doc.toString() !== props.value) {
      view.current?.dispatch({ changes: { from: 0, to: doc.length, insert: props.value } });
    }
  }, [props.value, view]);
  return <div class="editor" ref={host} />;
}
