// The device's queue of work, and its clock.
//
// The end of each piece of work is calculated as soon as the ends of those before it are known. So the device
// keeps exact time, however late the threads of a busy machine look at it.
#include "stand_in.h"

Pace stand_in_pace;
Usage stand_in_usage;

static pthread_mutex_t queue_lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t queue_has_work = PTHREAD_COND_INITIALIZER;
static Work *volatile unfinished, *volatile* queue_end = &unfinished;

static double later(double one_s, double other_s) { return one_s > other_s ? one_s : other_s; }

static void calculate_end(Work* work, double now_s) {
  double begin_s = work->queued_s;
  for (int i = 0; i < 2; i++) {
    if (!work->after[i]) continue;
    if (!work->after[i]->end_s) return;
    begin_s = later(begin_s, work->after[i]->end_s);
  }
  if (!work->has_begun && work->own) {
    if (work->sum) offer_addends(work->sum);
    work->count = *work->own + 1;
    if (work->arrivals_s) work->arrivals_s[work->count % ARRIVALS][work->own - work->counters] = begin_s;
    __sync_fetch_and_add(work->own, 1);
  }
  work->has_begun = 1;
  for (int i = 0; i < work->size; i++) {
    if (work->counters[i] < work->count) return;
    begin_s = later(begin_s, work->arrivals_s ? work->arrivals_s[work->count % ARRIVALS][i] : now_s);
  }
  work->end_s = begin_s + work->lasts_s;
}

static int try_to_finish(Work* work, double now_s) {
  if (!work->end_s) calculate_end(work, now_s);
  if (work->aborted && *work->aborted) {
    work->end_s = now_s;
    return work->is_done = 1;
  }
  if (!work->end_s || work->end_s > now_s) return 0;
  if (work->sum) add_up(work->sum);
  if (work->write) work->write(work);
  return work->is_done = 1;
}

void advance_device(void) {
  pthread_mutex_lock(&queue_lock);
  double now_s = seconds();
  for (queue_end = &unfinished; *queue_end;) {
    if (try_to_finish(*queue_end, now_s))
      *queue_end = (*queue_end)->next;
    else
      queue_end = &(*queue_end)->next;
  }
  pthread_mutex_unlock(&queue_lock);
}

static void* run_queue(void* unused) {
  for (; !lasting_error; usleep(2000)) {
    pthread_mutex_lock(&queue_lock);
    while (!unfinished) pthread_cond_wait(&queue_has_work, &queue_lock);
    pthread_mutex_unlock(&queue_lock);
    advance_device();
  }
  return NULL;
}

Work* enqueue(Work work) {
  Work* added = memcpy(malloc(sizeof work), &work, sizeof work);
  pthread_t thread;
  pthread_mutex_lock(&queue_lock);
  ONCE(pthread_create(&thread, NULL, run_queue, NULL));
  added->queued_s = seconds();
  calculate_end(added, added->queued_s);
  if (unfinished || !try_to_finish(added, added->queued_s)) {
    *queue_end = added;
    queue_end = &added->next;
    pthread_cond_signal(&queue_has_work);
  }
  pthread_mutex_unlock(&queue_lock);
  return added;
}

int has_ended(const Work* work) {
  if (work && !work->is_done && work->end_s && work->end_s <= seconds()) advance_device();
  return !work || work->is_done;
}

int await_work(const Work* work) {
  for (int polls = 0; !has_ended(work) && !lasting_error; polls++) {
    double left_s = work->end_s ? work->end_s - seconds() : polls < 20 ? 1e-4 : 2e-3;
    if (left_s > 0) usleep(1e6 * (left_s < 0.05 ? left_s : 0.05));
    if (!work->end_s) advance_device();
  }
  return lasting_error;
}

int cudaDeviceSynchronize(void) {
  while (unfinished && !lasting_error) await_work(unfinished);
  return lasting_error;
}

static void await_room(const Work* oldest) {
  if (has_ended(oldest)) return;
  ONCE(REPORT("the launch queue is full"));
  int blocks_all = !!getenv("STAND_IN_LAUNCH_BLOCKS_ALL");
  __sync_fetch_and_add(&blockers, blocks_all);
  usleep(1000);  // then there is room for several, which spares the host a sleep for each
  await_work(oldest);
  __sync_fetch_and_sub(&blockers, blocks_all);
}

int queue_kernel(void* stream, double lasts_s) {
  IN_CONTEXT();
  Marker* marker = marker_of(stream);
  stand_in_usage.launches++;
  lasts_s += stand_in_pace.kernel_s;
  if (!lasts_s && has_ended(marker->last)) return SUCCESS;
  if (!marker->launches) marker->launches = calloc(LAUNCH_QUEUE, sizeof(Work*));
  Work** slot = marker->launches + marker->launch_count++ % LAUNCH_QUEUE;
  await_room(*slot);
  *slot = marker->last = enqueue((Work){{marker->last}, .lasts_s = lasts_s});
  return lasting_error;
}

// Tests call it.
int run_kernel(int milliseconds) { return queue_kernel(NULL, milliseconds / 1e3); }

int cudaEventElapsedTime(float* milliseconds, Marker* first, Marker* second) {
  double first_s = later(first->recorded_s, first->last ? first->last->end_s : 0);
  *milliseconds = 1e3 * (later(second->recorded_s, second->last ? second->last->end_s : 0) - first_s);
  return SUCCESS;
}
