// What the tabs of the Rules page share.

import type { ComponentChildren } from "preact";
import type { Labels } from "../api";
import { Badge, type Tone } from "../components";
import { ago, count } from "../format";
import { currentRoute, setParams } from "../route";
import { Linked } from "../text";

export type Filter = { matches: (text: string) => boolean };

export const TONES: Record<string, Tone> = {
  firing: "bad",
  error: "bad",
  down: "bad",
  pending: "warn",
  ok: "good",
  up: "good",
};

export const State = ({ name, times }: { name: string; times?: number }) => (
  <Badge tone={TONES[name] ?? "plain"}>{times ? `${name} (${count(times)})` : name}</Badge>
);

export const since = (text: string) => (Date.parse(text) > 0 ? ago(Date.parse(text)) : "never");

/** Buttons for the `known` states with their counts among the rows' `states`, and a test for the chosen ones. */
export function stateFilter(known: string[], states: string[][]): [ComponentChildren, (state: string) => boolean] {
  const chosen = currentRoute().params.getAll("state");
  const button = (state: string, total: number, isPressed: boolean) => (
    <button type="button" key={state} aria-pressed={isPressed} onClick={() => setParams({ state })}>
      {state || "all"} <strong class={total ? `${TONES[state] ?? "plain"} toned` : undefined}>{count(total)}</strong>
    </button>
  );
  return [
    <fieldset key="states" class="tabs" aria-label="State">
      {button("", states.length, !chosen.length)}
      {[...new Set([...known, ...states.flat(), ...chosen])].map((state) =>
        button(state, states.filter((own) => own.includes(state)).length, chosen.includes(state)),
      )}
    </fieldset>,
    (state) => !chosen.length || chosen.includes(state),
  ];
}

/** An address with a template in it leads nowhere, so it stays text. */
export function Annotations({ of = {} }: { of?: Labels }) {
  return (
    <>
      {Object.entries(of ?? {}).map(([name, text]) => (
        <p key={name} class="annotation">
          <span class="muted">{name}:</span> {text.includes("{{") ? text : <Linked text={text} />}
        </p>
      ))}
    </>
  );
}
