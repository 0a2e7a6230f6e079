import { expect, test } from "@playwright/test";
import { splitAddresses } from "../src/text";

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
