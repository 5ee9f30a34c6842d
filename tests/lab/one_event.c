/* LD_PRELOAD shim that keeps User-Mode Linux from losing interrupts.
 *
 * The kernel receives its interrupts as edge-triggered epoll events, several at a time, in one static array.
 * While it handles the first event, another signal can overwrite that array. The remaining events are then
 * lost, and a disk or the serial line hangs forever. Returning only one event per call prevents this.
 */
#include <stddef.h>
#include <sys/epoll.h>

int epoll_wait(int set, struct epoll_event *events, int max_events, int timeout_ms)
{
    (void)max_events;
    return epoll_pwait(set, events, 1, timeout_ms, NULL);
}
