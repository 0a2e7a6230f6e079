import "./globals";
import { expect, test } from "@playwright/test";
import { parseTime, setLocal, ticks, time } from "../src/time";

test.beforeAll(() => setLocal(true));

test("a local time that is skipped or repeated is refused", () => {
  expect(() => parseTime("2024-03-31 02:30")).toThrow("does not exist");
  expect(() => parseTime("2024-10-27 02:30")).toThrow("02:30:00+02:00 or 2024-10-27 02:30:00+01:00");
  expect(parseTime("2024-03-31 02:30", false)).toBe(Date.UTC(2024, 2, 31, 2, 30));
});

test("every half hour of a year parses back from its text", () => {
  const all = Array.from({ length: 366 * 48 }, (_, index) => Date.UTC(2024, 0) + index * 18e5);
  expect(all.filter((at) => parseTime(time(at)) !== at)).toEqual([]);
});

test("daily ticks stay at midnight when the clocks change", () => {
  expect(ticks(Date.UTC(2024, 9, 26), Date.UTC(2024, 9, 29), 864e5).map(time)).toEqual(
    [27, 28, 29].map((day) => `2024-10-${day} 00:00:00`),
  );
});
