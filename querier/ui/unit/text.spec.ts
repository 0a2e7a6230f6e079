import { expect, test } from "@playwright/test";
import { splitAddresses } from "../src/text";
import { causeOf } from "../src/usage/cause";

test("links in annotations end where their addresses do", () => {
  for (const parts of [
    ["See ", "https://a.invalid/Disk_(full)", "."],
    ["[runbook](", "https://a.invalid/x", "), then call"],
    ["<", "https://a.invalid/x", "|the runbook>"],
    ["", 'http://a.invalid/graph?g0.expr=sum(up{job=~"a|b"})', ""],
    ["javascript:alert(1)//https://a.invalid/"],
  ]) {
    expect(splitAddresses(parts.join(""))).toEqual(parts);
  }
});

test("an explosion has its real names, and other rejections cannot pose as one", () => {
  const example = String.raw`limit: metric "a\"b\\c" grows fastest, by label "e\u{301}"; series x`;
  expect(causeOf({ reason: "series_limit", example })).toMatchObject({ metric: 'a"b\\c', label: "e\u0301" });
  expect(causeOf({ reason: "invalid_input", example })).toBeUndefined();
  expect(causeOf({ reason: "series_limit", example: `limit; x{a="${example}"}` })).toBeUndefined();
});
