// Groups the outages of the agent's availability report into incidents.

const INCIDENT_GAP_S = 60; // Outages that are closer together form one incident.

/** Group `downtimes`, oldest first, into incidents: {from, to, downS}, where `downS` is the sum of their lengths. */
export function incidents(downtimes) {
  const found = [];
  for (const { from, to } of downtimes) {
    const last = found.at(-1);
    if (last && from - last.to < INCIDENT_GAP_S) Object.assign(last, { to, downS: last.downS + to - from });
    else found.push({ from, to, downS: to - from });
  }
  return found;
}
