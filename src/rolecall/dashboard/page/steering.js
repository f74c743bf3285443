// The controls of a live run: pause, continue, stop and move.

import { byId, setText } from "./dom.js";

/** `send(action, body)` asks the server; `report(message)` shows a failure at the top of the page, or clears it. */
export function setUpSteering(send, report) {
  const steer = (action) => send(action).then(() => report(""), (error) => report(error.message));

  byId("pause").addEventListener("click", ({ target }) => steer(target.textContent.toLowerCase()));
  byId("stop").addEventListener("click", () => byId("confirm-stop").showModal());
  byId("confirm-stop").addEventListener("submit", ({ submitter }) => {
    if (submitter.value === "stop") steer("stop");
  });

  byId("move").addEventListener("submit", async (event) => {
    event.preventDefault();
    const role = byId("move-role").value;
    setText(byId("move-result"), `Moving ${role}…`);
    try {
      const { node } = await send("move", { role, to: byId("move-to").value.trim() });
      setText(byId("move-result"), `${role} is now on ${node}.`);
      byId("details-title").focus(); // the form is hidden once the node has no roles left
    } catch (error) {
      setText(byId("move-result"), error.message);
    }
  });
}
