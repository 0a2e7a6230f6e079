import { useRef } from "preact/hooks";
import { Notice } from "../components";
import { Panel } from "../query/panel";
import { readPanels, type Settings, writePanels } from "../query/settings";

const PANELS_MAX = 10;

export function Query() {
  const panels = readPanels();
  // A panel keeps its key, and so its unsent text, when one above it is removed.
  const keys = useRef(Array.from({ length: PANELS_MAX }, (_, index) => index)).current;
  const change = (index: number, changes: Settings) =>
    writePanels(readPanels().map((panel, other) => (other === index ? { ...panel, ...changes } : panel)));
  const remove = (index: number) => {
    keys.push(Math.max(...keys) + 1);
    keys.splice(index, 1);
    writePanels(readPanels().toSpliced(index, 1));
  };
  const add = () => {
    const { tab, range_input, end_input } = readPanels().at(-1) ?? {};
    writePanels([...readPanels(), { tab, range_input, end_input }]);
  };
  return (
    <>
      {panels.slice(0, PANELS_MAX).map((settings, index) => (
        <Panel
          key={keys[index]}
          settings={settings}
          onChange={(changes) => change(index, changes)}
          onRemove={panels.length > 1 ? () => remove(index) : undefined}
        />
      ))}
      {panels.length > PANELS_MAX && (
        <Notice tone="warn">Only the first {PANELS_MAX} queries of this link are shown.</Notice>
      )}
      {panels.length < PANELS_MAX && (
        <button type="button" class="add" onClick={add}>
          Add a query
        </button>
      )}
    </>
  );
}
