import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { Notice } from "./components";

interface Props {
  title: string;
  onClose: () => void;
  children: ComponentChildren;
}

/** A modal dialog that is open while it is rendered. */
export function Dialog({ title, onClose, children, isWide, isBusy }: Props & { isWide?: boolean; isBusy?: boolean }) {
  const element = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog?.showModal();
    dialog?.querySelector("input")?.focus();
    // Closing returns the focus to where it was.
    return () => dialog?.close();
  }, []);
  // Closing would not stop a request, and would hide its error.
  const close = () => (isBusy ? element.current?.showModal() : onClose());
  return (
    <dialog
      ref={element}
      class={isWide ? "card wide" : "card"}
      aria-label={title}
      onCancel={(event) => isBusy && event.preventDefault()}
      onClose={close}
    >
      <header>
        <h2>{title}</h2>
        <button type="button" disabled={isBusy} onClick={onClose}>
          Close
        </button>
      </header>
      {children}
    </dialog>
  );
}

/** Asks before `onConfirm` runs, and stays open with its error. With `phrase`, the user must type that first. */
export function Confirm(props: Props & { action: string; phrase?: string; onConfirm: () => Promise<unknown> }) {
  const [state, setState] = useState<{ isBusy?: boolean; error?: string }>({});
  const [typed, setTyped] = useState("");
  const confirm = () => {
    setState({ isBusy: true });
    props.onConfirm().then(props.onClose, (error: Error) => setState({ error: error.message }));
  };
  return (
    <Dialog title={props.title} onClose={props.onClose} isBusy={state.isBusy}>
      {props.children}
      {props.phrase && (
        <label>
          Type {props.phrase} to confirm
          <input value={typed} onInput={(event) => setTyped(event.currentTarget.value)} />
        </label>
      )}
      {state.error && <Notice tone="bad">{state.error}</Notice>}
      <button
        type="button"
        class="primary danger"
        disabled={state.isBusy || typed !== (props.phrase ?? "")}
        onClick={confirm}
      >
        {state.isBusy ? "Working…" : props.action}
      </button>
    </Dialog>
  );
}
