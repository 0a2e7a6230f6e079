// Text from the server with code spans, links or a copy button. None of it is parsed as HTML.

import { useRef, useState } from "preact/hooks";

/** Narthex's own advice, in which backticks mark code. */
export const Prose = ({ text }: { text: string }) => (
  <>{text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? <code key={index}>{part}</code> : part))}</>
);

/** In Slack's `<address|text>` the address ends at the bar. */
const ADDRESS = /((?<=<)https?:\/\/[^\s<>"|]+|(?<=^|[\s(])https?:\/\/[^\s<>]*[^\s<>".,;])/i;

/** Splits text so that every second part is a web address. A final parenthesis belongs to it only in a pair. */
export function splitAddresses(text: string): string[] {
  const parts = text.split(ADDRESS);
  for (let index = 1; index < parts.length; index += 2) {
    const address = parts[index] ?? "";
    let [end, unpaired] = [address.length, address.split(")").length - address.split("(").length];
    while (address[end - 1] === ")" ? unpaired-- > 0 : ".,;".includes(address.charAt(end - 1))) end--;
    parts.splice(index, 2, address.slice(0, end), address.slice(end) + parts[index + 1]);
  }
  return parts;
}

/** Text whose `http` and `https` addresses are links. Any other scheme stays text. */
export const Linked = ({ text }: { text: string }) => (
  <>
    {splitAddresses(text).map((part, index) =>
      index % 2 ? (
        <a key={index} class="external" href={part} target="_blank" rel="noopener noreferrer">
          {part}
        </a>
      ) : (
        part
      ),
    )}
  </>
);

export function Snippet({ text }: { text: string }) {
  const element = useRef<HTMLPreElement>(null);
  const [copied, setCopied] = useState<string>();
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      setCopied(text);
    } catch {
      // Pages served by plain HTTP have no clipboard API.
      getSelection()?.selectAllChildren(element.current as HTMLElement);
      if (document.execCommand("copy")) setCopied(text);
    }
  };
  return (
    <div class="snippet">
      <pre ref={element}>{text}</pre>
      <button type="button" onClick={copy} onBlur={() => setCopied(undefined)}>
        {copied === text ? "Copied" : "Copy"}
      </button>
    </div>
  );
}
