// The parts of torch's CUDA back end that cannot be replaced from Python: device guard, hooks, allocators,
// generator, and the kernels that make tensors. Decisions are forwarded to one callback (backend.py).
#include <ATen/EmptyTensor.h>
#include <ATen/ExpandUtils.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/ops/cat_cpu_dispatch.h>
#include <ATen/ops/cat_meta_dispatch.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/fill_cpu_dispatch.h>
#include <ATen/ops/zeros.h>
#include <ATen/record_function.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <fcntl.h>
#include <pthread.h>
#include <sys/mman.h>
#include <torch/library.h>
#include <unistd.h>

#include <torch/csrc/distributed/c10d/reducer_timer.hpp>

bool mock_has_released;  // Python reads it before each allocation, and a call would be slow

namespace {
using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::IntArrayRef;
using c10::Stream;
using std::optional;

// These are mirrored in backend.py.
enum Request { ALLOCATE, MOVE, IS_PINNED, RECORD_STREAM, RECORD, WAIT, SYNC_EVENT, SYNC_STREAM, SYNC_DEVICE, ELAPSED };
constexpr int64_t FAILED = INT64_MIN, OUT_OF_MEMORY = INT64_MIN + 1, HOST = -1, MAX_DEVICES = 128;

int64_t (*callback)(int, int64_t, int64_t, int64_t);
DeviceIndex device_count;
std::atomic<int64_t> last_stream, last_event;
thread_local DeviceIndex current_device;
thread_local c10::StreamId current_streams[MAX_DEVICES];
thread_local std::string error_text;

int64_t ask(Request request, int64_t a, int64_t b = 0, int64_t c = 0) {
  int64_t answer = callback(request, a, b, c);
  TORCH_CHECK_WITH(OutOfMemoryError, answer != OUT_OF_MEMORY, error_text);
  TORCH_CHECK(answer != FAILED, error_text);
  return answer;
}

// Destructors run under any lock and in the garbage collector, so they only queue: addresses, and negated events.
std::mutex released_mutex;
auto& released = *new std::vector<int64_t>;

void release(void* address) {
  std::lock_guard lock(released_mutex);
  released.push_back(int64_t(address));
  mock_has_released = true;
}

DeviceIndex checked(DeviceIndex index) {
  TORCH_CHECK(index < device_count, "CUDA error: invalid device ordinal ", int(index), ": --mock-gpu has ",
              int(device_count), " GPUs on a host");
  return index < 0 ? current_device : index;
}
Device cuda(DeviceIndex index) { return {c10::kCUDA, checked(index)}; }
Stream stream_of(Device device, c10::StreamId id) { return Stream(Stream::UNSAFE, cuda(device.index()), id); }
int64_t key_of(const Stream& stream) { return stream.id() * MAX_DEVICES + stream.device_index(); }
int64_t current_key(DeviceIndex index) { return current_streams[index] * MAX_DEVICES + index; }

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return c10::kCUDA; }
  DeviceIndex deviceCount() const noexcept override { return device_count; }
  Device getDevice() const override { return cuda(-1); }
  void setDevice(Device device) const override { current_device = checked(device.index()); }
  void uncheckedSetDevice(Device device) const noexcept override {
    if (device.has_index()) current_device = device.index();
  }
  Device exchangeDevice(Device device) const override {
    return cuda(std::exchange(current_device, checked(device.index())));
  }
  Stream getStream(Device device) const override { return stream_of(device, current_streams[checked(device.index())]); }
  Stream getDefaultStream(Device device) const override { return stream_of(device, 0); }
  Stream getNewStream(Device device, int) const override { return stream_of(device, ++last_stream); }
  // Each callback of a future takes one. CUDA has 32 too; with ever new ones, the clocks of streams would grow.
  Stream getStreamFromGlobalPool(Device device, bool) const override {
    static const int64_t first = (last_stream += 32) - 31;
    static std::atomic<int64_t> taken;
    return stream_of(device, first + taken++ % 32);
  }
  Stream exchangeStream(Stream stream) const override {
    return stream_of(stream.device(), std::exchange(current_streams[checked(stream.device_index())], stream.id()));
  }
  void record(void** event, const Stream& stream, DeviceIndex, c10::EventFlag) const override {
    if (!*event) *event = (void*)++last_event;
    ask(RECORD, int64_t(*event), key_of(stream));
  }
  void block(void* event, const Stream& stream) const override {
    if (event) ask(WAIT, int64_t(event), key_of(stream));
  }
  void destroyEvent(void* event, DeviceIndex) const noexcept override {
    if (event) release((void*)-int64_t(event));
  }
  void synchronizeEvent(void* event) const override {
    if (event) ask(SYNC_EVENT, int64_t(event));
  }
  void synchronizeStream(const Stream& stream) const override { ask(SYNC_STREAM, key_of(stream)); }
  void synchronizeDevice(DeviceIndex index) const override { ask(SYNC_DEVICE, checked(index)); }
  bool queryEvent(void* event) const override { return synchronizeEvent(event), true; }
  bool queryStream(const Stream& stream) const override { return synchronizeStream(stream), true; }
  void recordDataPtrOnStream(const c10::DataPtr& data, const Stream& stream) const override {
    ask(RECORD_STREAM, int64_t(data.get()), key_of(stream));
  }
  double elapsedTime(void* start, void* end, DeviceIndex) const override {
    return ask(ELAPSED, int64_t(start), int64_t(end)) / 1e6;
  }
};

struct Allocator final : c10::Allocator {
  bool pinned;
  explicit Allocator(bool pinned) : pinned(pinned) {}
  c10::DataPtr allocate(size_t bytes) override {
    void* address = bytes ? (void*)ask(ALLOCATE, bytes, pinned ? HOST : current_key(current_device)) : nullptr;
    return {address, address, release, pinned ? Device(c10::kCPU) : cuda(-1)};
  }
  void copy_data(void* target, const void* source, size_t bytes) const override {
    ask(MOVE, int64_t(target), int64_t(source), bytes);
  }
};
auto* device_allocator = new Allocator(false);
auto* pinned_allocator = new Allocator(true);

// The state is a seed and an offset, as that of CUDA's generator: DTensor computes with these 16 bytes.
struct Generator final : c10::GeneratorImpl {
  struct State {
    uint64_t seed = c10::default_rng_seed_val, offset = 0;
  };
  std::shared_ptr<State> state = std::make_shared<State>();
  explicit Generator(Device device) : GeneratorImpl(device, c10::DispatchKeySet(c10::DispatchKey::CUDA)) {}
  void set_current_seed(uint64_t seed) override { *state = {seed, 0}; }
  void set_offset(uint64_t offset) override { state->offset = offset; }
  uint64_t get_offset() const override { return state->offset; }
  uint64_t current_seed() const override { return state->seed; }
  uint64_t seed() override { return set_current_seed(c10::detail::getNonDeterministicRandom(true)), state->seed; }
  void set_state(const c10::TensorImpl& given) override {
    at::detail::check_rng_state(given);
    TORCH_CHECK(given.numel() == sizeof(State), "RNG state is wrong size");
    std::memcpy(state.get(), given.data(), sizeof(State));
  }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
    auto bytes = at::detail::empty_cpu({sizeof(State)}, at::kByte);
    std::memcpy(bytes.data_ptr(), state.get(), sizeof(State));
    return bytes.getIntrusivePtr();
  }
  // These two share a state instead of copying it. Compiled checkpointing repeats its random numbers with them.
  void graphsafe_set_state(const c10::intrusive_ptr<c10::GeneratorImpl>& other) override {
    TORCH_CHECK(other->device().is_cuda(), "Expected a CUDA Generator");
    state = static_cast<Generator*>(other.get())->state;
  }
  c10::intrusive_ptr<c10::GeneratorImpl> graphsafe_get_state() const override {
    auto sharing = c10::make_intrusive<Generator>(device());
    sharing->state = state;
    return sharing;
  }
  Generator* clone_impl() const override {
    auto* copy = new Generator(device());
    *copy->state = *state;
    return copy;
  }
};
auto& default_generators = *new std::vector<at::Generator>;

struct Hooks final : at::CUDAHooksInterface {
  void init() const override {}
  bool hasCUDA() const override { return true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  int getNumGPUs() const override { return device_count; }
  DeviceIndex deviceCount() const override { return device_count; }
  DeviceIndex current_device() const override { return checked(-1); }
  DeviceIndex getCurrentDevice() const override { return checked(-1); }
  void deviceSynchronize(DeviceIndex index) const override { ask(SYNC_DEVICE, checked(index)); }
  std::string showConfig() const override { return "  - CUDA is mocked by fthsdp\n"; }
  bool isPinnedPtr(const void* address) const override { return ask(IS_PINNED, int64_t(address)); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return pinned_allocator; }
  c10::Allocator* getCUDADeviceAllocator() const override { return device_allocator; }
  at::Generator getNewGenerator(DeviceIndex index) const override { return at::make_generator<Generator>(cuda(index)); }
  const at::Generator& getDefaultGenerator(DeviceIndex index) const override {
    return default_generators[checked(index)];
  }
};

// DistributedDataParallel's statistics, by the host's clock. A CUDA build would record events of the real driver.
struct Timer final : c10d::Timer {
  optional<int64_t> measureDifference(Event start, Event end) override {
    auto from = getTimestamp(start), to = getTimestamp(end);
    return from && to && *from <= *to ? optional(*to - *from) : std::nullopt;
  }
};

struct OnDevice {
  DeviceIndex before;
  explicit OnDevice(optional<Device> device)
      : before(std::exchange(current_device, checked(device ? device->index() : -1))) {}
  ~OnDevice() { current_device = before; }
};

Tensor empty(IntArrayRef size, optional<at::ScalarType> dtype, optional<at::Layout>, optional<Device> device,
             optional<bool>, optional<at::MemoryFormat> format) {
  OnDevice guard(device);
  return at::detail::empty_generic(size, device_allocator, c10::DispatchKeySet(c10::DispatchKey::CUDA),
                                   c10::dtype_or_default(dtype), format);
}

Tensor empty_strided(IntArrayRef size, IntArrayRef stride, optional<at::ScalarType> dtype, optional<at::Layout>,
                     optional<Device> device, optional<bool>) {
  OnDevice guard(device);
  return at::detail::empty_strided_generic(size, stride, device_allocator, c10::DispatchKeySet(c10::DispatchKey::CUDA),
                                           c10::dtype_or_default(dtype));
}

void resize_storage(c10::StorageImpl* storage, size_t bytes) {
  OnDevice guard(storage->device());
  auto data = device_allocator->allocate(bytes);
  if (auto kept = std::min(bytes, storage->nbytes())) device_allocator->copy_data(data.get(), storage->data(), kept);
  storage->set_data_ptr_noswap(std::move(data));
  storage->set_nbytes(bytes);
}

void grow_storage(const Tensor& tensor) {
  auto bytes = at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize(), tensor.storage_offset());
  if (bytes > tensor.storage().nbytes()) resize_storage(tensor.storage().unsafeGetStorageImpl(), bytes);
}

const Tensor& resize(const Tensor& self, IntArrayRef size, optional<at::MemoryFormat> format) {
  if (self.sizes() != size) self.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  if (format) self.unsafeGetTensorImpl()->empty_tensor_restride(*format);
  grow_storage(self);
  return self;
}

Tensor& set_storage(Tensor& self, c10::Storage storage, int64_t offset, IntArrayRef size, IntArrayRef stride) {
  TORCH_CHECK(storage.device() == self.device(), "a tensor on ", self.device(), " cannot use a storage on ", storage.device());
  auto* impl = self.unsafeGetTensorImpl();
  impl->set_storage_keep_dtype(std::move(storage));
  impl->set_storage_offset(offset);
  stride.empty() ? impl->set_sizes_contiguous(size) : impl->set_sizes_and_strides(size, stride);
  grow_storage(self);
  return self;
}

// The same memory as a CPU tensor. It does not keep the memory allocated, just as a queued kernel does not.
Tensor host_view(const Tensor& tensor) {
  c10::Storage storage({}, tensor.storage().nbytes(), c10::DataPtr(tensor.storage().mutable_data(), Device(c10::kCPU)));
  auto view = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), tensor.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
  view._set_conj(tensor.is_conj());
  view._set_neg(tensor.is_neg());
  return view;
}

void call_cpu_kernel(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
}

// Large weights are zeros on the host, and pages that nobody has written take no memory. The kernels below keep it
// so through copies, casts, concatenations and arithmetic. Their results are exactly those of torch's kernels.
constexpr size_t LARGE_BYTES = 1 << 20;  // up to this size, results are computed, and new pages would be slow
const uintptr_t PAGE = sysconf(_SC_PAGESIZE);

c10::Allocator* usual_allocator;
struct Mapping {
  size_t bytes, hollow_bytes = 0;  // the latter were written, so they would take memory on a real host
};
auto& mappings = *new std::unordered_map<void*, Mapping>;  // under ``released_mutex``, which survives a fork
int64_t hollow_bytes, peak_hollow_bytes;                   // of all mappings, and under the same lock

void count_hollow(const Tensor& tensor) {
  std::lock_guard lock(released_mutex);
  auto found = mappings.find(tensor.storage().mutable_data());
  if (found == mappings.end()) return;
  auto more = std::min(tensor.nbytes(), found->second.bytes - found->second.hollow_bytes);
  found->second.hollow_bytes += more;
  peak_hollow_bytes = std::max(peak_hollow_bytes, hollow_bytes += more);
}

// Frees memory of any size, because oneDNN gives back bare addresses.
void unmap(void* address) {
  std::unique_lock lock(released_mutex);
  auto mapping = mappings.extract(address);
  if (mapping) hollow_bytes -= mapping.mapped().hollow_bytes;
  lock.unlock();
  if (mapping) munmap(address, mapping.mapped().bytes);
  else usual_allocator->raw_deallocate(address);
}

struct HostAllocator final : c10::Allocator {
  c10::DeleterFnPtr raw_deleter() const override { return unmap; }
  c10::DataPtr allocate(size_t bytes) override {
    if (bytes <= LARGE_BYTES) return usual_allocator->allocate(bytes);
    // Without MAP_NORESERVE, a process with more weights than the host has memory could not fork.
    void* address = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (address == MAP_FAILED) return usual_allocator->allocate(bytes);
    std::lock_guard lock(released_mutex);
    mappings[address] = {bytes};
    return {address, address, unmap, Device(c10::kCPU)};
  }
  void copy_data(void* target, const void* source, size_t bytes) const override { std::memcpy(target, source, bytes); }
};

// Whether the tensor is large and lies in private anonymous pages, which read as zeros until they are written.
bool is_anonymous(const Tensor& tensor) {
  if (!tensor.is_cpu() || !tensor.has_storage() || tensor.nbytes() <= LARGE_BYTES) return false;
  auto deleter = tensor.storage().data_ptr().get_deleter();
  return deleter == unmap || deleter == release;
}

bool is_zero(const char* from, const char* to) { return from >= to || (!*from && !std::memcmp(from, from + 1, to - from - 1)); }

// Whether all bytes that the tensor spans are zero. Pages that are neither present nor swapped are not read.
bool is_hollow(const Tensor& tensor) {
  if (!is_anonymous(tensor) || tensor.is_neg() || tensor.is_conj()) return false;
  auto* begin = static_cast<const char*>(tensor.const_data_ptr());
  auto* end = begin + at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize(), 0);
  int pages = open("/proc/self/pagemap", O_RDONLY | O_CLOEXEC);
  constexpr uint64_t IN_USE = 3ull << 62;
  uint64_t entries[512];
  bool zero = true;
  for (auto* at = begin - uintptr_t(begin) % PAGE; zero && at < end;) {
    bool known = pread(pages, entries, sizeof entries, uintptr_t(at) / PAGE * 8) == sizeof entries;
    for (size_t index = 0; zero && at < end && index < std::size(entries); ++index, at += PAGE)
      if (!known || entries[index] & IN_USE) zero = is_zero(std::max(at, begin), std::min(at + PAGE, end));
  }
  if (pages >= 0) close(pages);
  return zero;
}

// Zeroes a tensor by giving its pages back to the system, if it can.
bool hollow_out(const Tensor& tensor) {
  if (!is_anonymous(tensor) || !tensor.is_non_overlapping_and_dense()) return false;
  if (tensor.scalar_type() == at::kFloat8_e8m0fnu) return false;  // its zero bits do not mean zero
  auto *begin = static_cast<char*>(tensor.mutable_data_ptr()), *end = begin + tensor.nbytes();
  auto *first = begin + -uintptr_t(begin) % PAGE, *last = end - uintptr_t(end) % PAGE;
  if (madvise(first, last - first, MADV_DONTNEED)) return false;
  std::memset(begin, 0, first - begin);
  std::memset(last, 0, end - last);
  count_hollow(tensor);
  return true;
}

Tensor& host_copy(Tensor& self, const Tensor& source, bool non_blocking) {
  bool plain = source.scalar_type() != at::kFloat8_e8m0fnu && self.sizes() == source.sizes();
  if (plain && is_hollow(source) && hollow_out(self)) return self;
  return at::native::copy_(self, source, non_blocking);
}

Tensor& host_zero(Tensor& self) { return hollow_out(self) ? self : at::cpu::fill_(self, 0); }

// Joins large parts by ``host_copy``, as FSDP's flat parameters and fused experts need.
Tensor host_cat(const at::ITensorListRef& given, int64_t dim) {
  std::vector<Tensor> parts(given.begin(), given.end()), shapes;
  if (std::none_of(parts.begin(), parts.end(), is_hollow)) return at::cpu::cat(given, dim);
  for (auto& part : parts) shapes.push_back(part.to(at::kMeta));
  auto shape = at::meta::cat(shapes, dim);
  auto whole = at::empty(shape.sizes(), shape.options().device(c10::kCPU), shape.suggest_memory_format());
  int64_t offset = 0;
  for (auto& part : parts) {
    if (!part.numel()) continue;
    whole.narrow(dim, offset, part.size(dim)).copy_(part);
    offset += part.size(dim);
  }
  return whole;
}

// Wraps torch's kernel of an elementwise operator with two operands. If the first is hollow and the second is hollow
// or small, a small sample tells whether the result is all zeros, as when weights are scaled or averaged.
struct HostArithmetic final : c10::OperatorKernel {
  c10::SafeKernelFunction usual;
  explicit HostArithmetic(c10::SafeKernelFunction usual) : usual(std::move(usual)) {}
  void operator()(const c10::OperatorHandle& op, c10::DispatchKeySet keys, torch::jit::Stack* stack) {
    auto arguments = stack->end() - op.schema().arguments().size();
    Tensor self = arguments[0].toTensor(), other = arguments[1].toTensor();
    bool large = other.nbytes() > LARGE_BYTES;
    if (!is_hollow(self) || !self.is_non_overlapping_and_dense() || (large && !is_hollow(other)) ||
        !at::is_expandable_to(other.sizes(), self.sizes()) || (other.is_alias_of(self) && !other.is_same(self)))
      return usual.callBoxed(op, keys, stack);
    torch::jit::Stack sample(arguments, stack->end());
    sample[0] = large || !other.dim() ? at::zeros({1}, self.options()) : at::zeros(other.sizes(), self.options());
    if (large) sample[1] = at::zeros({1}, other.options());
    usual.callBoxed(op, keys, &sample);
    auto result = sample[0].toTensor().contiguous();
    auto* bytes = static_cast<const char*>(result.const_data_ptr());
    if (!is_zero(bytes, bytes + result.nbytes())) return usual.callBoxed(op, keys, stack);
    stack->erase(arguments, stack->end());
    stack->push_back(op.schema().is_mutable() ? self : at::empty_like(self, result.options()).zero_());
  }
};

// A CUDA build warns that its kernels are replaced.
struct Quiet final : c10::WarningHandler {
  c10::WarningUtils::WarningHandlerGuard guard{this};
  void process(const c10::Warning&) override {}
};

// Gives the profiler the event that NCCL's group makes for a collective.
void note_collective(std::string title, at::TensorList inputs) {
  at::RecordFunction event(at::RecordScope::USER_SCOPE);
  if (!event.isActive()) return;
  std::vector<c10::IValue> values(inputs.begin(), inputs.end());
  event._setAsync();
  event.before(std::move(title), c10::ArrayRef<const c10::IValue>(values.data(), values.size()));
}

torch::Library* aten;
}  // namespace

extern "C" {
void mock_install(int count, decltype(callback) handler) {
  Quiet quiet;
  device_count = count, callback = handler;
  auto unlock = [] { released_mutex.unlock(); };
  pthread_atfork([] { released_mutex.lock(); }, unlock, unlock);
  c10::impl::DeviceGuardImplRegistrar(c10::kCUDA, new Guard);
  c10::SetAllocator(c10::kCUDA, device_allocator, UINT8_MAX);
  c10d::TimerRegistry()->Register(c10::kCUDA, [](Device) { return std::make_unique<Timer>(); }, c10::REGISTRY_PREFERRED);
  // torch has chosen its hooks during import and has no setter. They have no data, so ours fit in their place.
  static_assert(sizeof(Hooks) == sizeof(at::CUDAHooksInterface));
  auto* hooks = new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Hooks;
  for (int index = 0; index < count; ++index) default_generators.push_back(hooks->getNewGenerator(index));
  aten = new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__, __LINE__);
  aten->impl("empty.memory_format", empty).impl("empty_strided", empty_strided);
  aten->impl("resize_", resize).impl("set_.source_Storage_storage_offset", set_storage);
  usual_allocator = c10::GetCPUAllocator();
  c10::SetCPUAllocator(new HostAllocator, UINT8_MAX);
  auto* host = new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CPU, __FILE__, __LINE__);
  host->impl("copy_", host_copy).impl("zero_", host_zero).impl("cat", host_cat);
  for (std::string name : {"add", "add_", "sub", "sub_", "mul", "mul_", "div", "div_"}) {
    auto op = c10::Dispatcher::singleton().findSchemaOrThrow(("aten::" + name).c_str(), "Tensor");
    auto kernel = std::make_unique<HostArithmetic>(op.getComputedKernelForDispatchKey(c10::DispatchKey::CPU));
    host->impl((name + ".Tensor").c_str(), torch::CppFunction::makeFromBoxedFunctor(std::move(kernel)));
  }
  auto* own = new torch::Library(torch::Library::DEF, "mock_gpu", std::nullopt, __FILE__, __LINE__);
  own->def("host_view(Tensor tensor) -> Tensor", host_view);
  own->def("note_collective(str title, Tensor[] inputs) -> ()", note_collective);
  own->def("hollow_bytes", [] { return std::tuple(hollow_bytes, peak_hollow_bytes); });
  own->def("default_generator", [](int64_t index) { return default_generators[index]; });
  for (auto key : {c10::DispatchKey::Conjugate, c10::DispatchKey::Negative})
    own->impl("host_view", torch::dispatch(key, torch::CppFunction::makeFallthrough()));
}

void mock_use_cpu_kernel(const char* name) {
  Quiet quiet;
  aten->impl(name, torch::CppFunction::makeFromBoxedFunction<call_cpu_kernel>());
}

// Returns null, or why there is no memory.
const char* mock_resize_storage(c10::StorageImpl* storage, int64_t bytes) try {
  return resize_storage(storage, bytes), nullptr;
} catch (const c10::Error&) {
  return error_text.c_str();
}

int64_t mock_next_released() {
  std::lock_guard lock(released_mutex);
  auto last = released.back();
  released.pop_back();
  mock_has_released = !released.empty();
  return last;
}

int64_t mock_current_stream(int index) { return current_key(index < 0 ? current_device : index); }
void mock_set_error(const char* text) { error_text = text; }
}
