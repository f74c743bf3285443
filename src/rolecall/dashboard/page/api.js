// Requests to the dashboard's server.

const token = () => new URLSearchParams(location.hash.slice(1)).get("token") ?? "";

export class Disconnected extends Error {}

async function request(path, options) {
  const headers = { Authorization: `Bearer ${encodeURIComponent(token())}` };
  const response = await fetch(`api/${path}`, { ...options, headers }).catch(() => {
    throw new Disconnected("The dashboard's server does not answer. Start it again with: rolecall dashboard RUN");
  });
  const body = await response.json().catch(() => ({ error: `The server answered with status ${response.status}.` }));
  if (body.error) throw new Error(body.error);
  return body;
}

export const get = (path, query = {}) => request(`${path}?${new URLSearchParams(query)}`);

export const post = (path, body = {}) => request(path, { method: "POST", body: JSON.stringify(body) });
