// Places the nodes of the graph: hubs, such as servers, inside a ring of all the others.
// The same nodes always get the same places, so a live graph stands still.

const HUB_DISTANCE = 92;

/** Returns a Map from name to {x, y}, in the order of drawing; nodes on the ring also have their `angle`. */
export function layOut(nodes, links, radius) {
  const neighbours = new Map(nodes.map((node) => [node.name, []]));
  for (const { a, b } of links) {
    neighbours.get(a)?.push(b);
    neighbours.get(b)?.push(a);
  }
  const hubs = nodes.filter((node) => node.hub).map((node) => node.name);
  const places = new Map(hubs.map((name) => [name, { x: 0, y: 0 }]));

  // Nodes of the same hub stand side by side.
  const hubOf = (node) => hubs.findLastIndex((hub) => neighbours.get(node.name).includes(hub)) >>> 0;
  const ring = nodes.filter((node) => !node.hub).sort((a, b) => hubOf(a) - hubOf(b));
  ring.forEach((node, index) => {
    const angle = (2 * Math.PI * (index + 0.5)) / ring.length - Math.PI / 2;
    places.set(node.name, { x: radius * Math.cos(angle), y: radius * Math.sin(angle), angle });
  });

  if (hubs.length > 1) placeHubs(hubs, neighbours, places, radius);
  return places;
}

/** Draws each hub toward its neighbours on the ring, then pushes apart those that are too close. */
function placeHubs(hubs, neighbours, places, radius) {
  const points = hubs.map((hub, index) => {
    const outer = neighbours.get(hub).map((name) => places.get(name)).filter((place) => place?.angle != null);
    const mean = (axis) => outer.reduce((sum, place) => sum + place[axis], 0) / Math.max(1, outer.length);
    const offset = { x: Math.cos(2.4 * index), y: Math.sin(2.4 * index) }; // no two start at the same point
    return Object.assign(places.get(hub), { x: 0.65 * mean("x") + offset.x, y: 0.65 * mean("y") + offset.y });
  });
  for (let pass = 0; pass < 60; pass++) {
    for (const point of points) {
      for (const other of points) {
        const distance = Math.hypot(point.x - other.x, point.y - other.y);
        const push = distance > 0 ? Math.max(0, HUB_DISTANCE - distance) / distance / 8 : 0;
        point.x += (point.x - other.x) * push;
        point.y += (point.y - other.y) * push;
      }
      const inward = Math.min(1, (0.72 * radius) / Math.hypot(point.x, point.y));
      point.x *= inward;
      point.y *= inward;
    }
  }
}
