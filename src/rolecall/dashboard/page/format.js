// Numbers and names as text.

const significant = (digits) => new Intl.NumberFormat("en-US", { maximumSignificantDigits: digits });
const [THREE, FOUR, WHOLE] = [significant(3), significant(4), new Intl.NumberFormat("en-US")];
const BYTE_UNITS = ["B", "kB", "MB", "GB", "TB"];

/** Has more than the usual digits if they are needed to show a difference of `resolution`. */
export function number(value, resolution = 0) {
  if (value == null) return "NaN";
  const size = Math.abs(value);
  const power = (of) => Math.floor(Math.log10(of));
  const digits = size && resolution ? Math.min(15, power(size) - power(resolution) + 1) : 0;
  if (size >= 1e9 || (size > 0 && size < 1e-4)) {
    return digits > 3 ? Number(value.toPrecision(digits)).toExponential() : value.toExponential(2);
  }
  if (digits > 4 && resolution < 1) return significant(digits).format(value);
  return Number.isInteger(value) || size >= 1000 ? WHOLE.format(Math.round(value)) : FOUR.format(value);
}

/** Returns the unit that suits a number of bytes, and its size. */
export function byteUnit(value) {
  const power = Math.min(BYTE_UNITS.length - 1, Math.floor(Math.log10(Math.max(1, value)) / 3));
  return [BYTE_UNITS[power], 1000 ** power];
}

export function bytes(value) {
  if (value == null) return null;
  const [unit, size] = byteUnit(value);
  return `${THREE.format(value / size)} ${unit}`;
}

export const seconds = (value) => `${value < 100 ? THREE.format(value) : number(Math.round(value))} s`;

export function percent(fraction) {
  if (fraction == null) return null;
  return `${fraction < 0.1 ? (100 * fraction).toFixed(1) : Math.round(100 * fraction)} %`;
}

/** Shortens in the middle, since the names of nodes tend to differ at their ends. */
export function shorten(text, length) {
  const half = Math.floor((length - 1) / 2);
  return text.length <= length ? text : `${text.slice(0, length - 1 - half)}…${text.slice(-half)}`;
}

/** A role by its name on its original node, and by its full id after a move. */
export const roleName = (role, node) => (role.startsWith(`${node}/`) ? role.slice(node.length + 1) : role);

/** Metrics carry no units, so their names decide. */
export function unitOf(metric) {
  if (/accuracy(_std)?$/.test(metric)) return "fraction";
  if (/loss(_std)?$/.test(metric)) return "per sample";
  if (/_s$/.test(metric)) return "s";
  if (/(^|_)bytes$/.test(metric)) return "bytes";
  if (metric === "trained") return "samples";
  return ["clients", "failures"].includes(metric) ? "count" : "as logged";
}
