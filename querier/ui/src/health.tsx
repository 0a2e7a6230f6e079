import { Notice } from "./components";
import { Prose } from "./text";
import type { NodeProblem, NodeStatus, Sender } from "./types";

/** After this long a rejection is history, and a sender is silent. */
export const RECENT_MS = 5 * 60_000;

export const recentRejections = (sender: Sender, now: number) =>
  sender.rejections.filter((rejection) => now - rejection.lastAt < RECENT_MS);

/** The problems of all nodes, critical ones first. One that several nodes have is listed once. */
export function nodeProblems(nodes: NodeStatus[]): NodeProblem[] {
  const byText = new Map<string, { problem: NodeProblem; names: string[] }>();
  for (const { node, problems = [] } of nodes) {
    for (const problem of problems) {
      byText.set(problem.text, { problem, names: [...(byText.get(problem.text)?.names ?? []), node] });
    }
  }
  const rank = (problem: NodeProblem) => Number(problem.severity !== "critical");
  return [...byText.values()]
    .map(({ problem, names }) => {
      const who = names.length === 1 ? `Node ${names[0]}` : `Each of the nodes ${names.join(", ")}`;
      const text = problem.text.startsWith("it ") ? `${who} ${problem.text.slice(3)}` : `${who}: ${problem.text}`;
      return { ...problem, text };
    })
    .sort((a, b) => rank(a) - rank(b));
}

export function NodeNotices({ nodes }: { nodes: NodeStatus[] }) {
  return (
    <>
      {nodeProblems(nodes).map(({ text, fix }) => (
        <Notice key={text} tone="warn">
          {text} <Prose text={fix} />
        </Notice>
      ))}
    </>
  );
}
