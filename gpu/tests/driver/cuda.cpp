// A mock libcuda that implements the CUDA Driver API calls used by tenfour in host memory. It runs the kernels of src/kernel,
// compiled as C++. It is stricter than a real driver: it aborts on an unallocated address, an invalid free, or called without a current context.
//
// Device memory is a memfd that is mapped twice. The caller gets the address of a PROT_NONE mapping, so any direct CPU access crashes
// the test. A DMA-BUF handle is another descriptor of the memfd, positioned at the start of the range.
//
// Environment variables:
// - TENFOUR_TEST_HANGS: the device hangs from the named call on. Events never complete, and calls that wait for the device, such as
//   allocating and freeing memory, never return.
// - TENFOUR_TEST_RELEASED: a file to create when the context is released.
// - TENFOUR_TEST_NO_DMA_BUF: DMA-BUF export is not supported.
// - TENFOUR_TEST_MAPPING_BYTES: each allocation is reported as consecutive mappings of this size.
//
// Timing is not modelled: all work is done when a call returns, and an event reports completion at the second poll.

#include "../../src/kernel/on_host.cpp"

#include <atomic>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <fcntl.h>
#include <mutex>
#include <string>
#include <sys/mman.h>
#include <unistd.h>

enum { SUCCESS = 0, INVALID_VALUE = 1, UNSUPPORTED_PTX = 222, NOT_FOUND = 500, NOT_READY = 600, NOT_SUPPORTED = 801 };
enum { DEVICE = 1, PINNED = 2, REGISTERED = 3 };
enum { PAGE = 4096 };

typedef int Result;
typedef uint64_t Address;
// For device memory, `backing` is the accessible mapping and `file` is the memfd.
struct Range { size_t bytes; int kind; char *backing; int file; };
struct Event { int polls; };

static std::mutex lock;
// Never destroyed, because other threads may still call the driver while the process exits.
static auto &ranges = *new std::map<Address, Range>;
static thread_local void *current = nullptr;
static int device_context, retain_count;

static void fail(const char *message) {
    fprintf(stderr, "mock CUDA driver: %s\n", message);
    abort();
}

static void require_context() {
    if (!current) fail("called without a current context");
}

// Returns the range that contains `address`, and sets `offset` to the position in it. `bytes` is 0 if there is no such range.
static Range find_range(Address address, Address &offset) {
    std::lock_guard<std::mutex> guard(lock);
    auto after = ranges.upper_bound(address);
    if (after == ranges.begin()) return {};
    auto range = std::prev(after);
    offset = address - range->first;
    return offset < range->second.bytes ? range->second : Range{};
}

static Range require_range(Address start, size_t bytes, int kind, const char *message, Address *offset = nullptr) {
    Address range_offset = 0;
    const Range range = find_range(start, range_offset);
    if (!bytes) return range;
    if (!range.bytes || range.kind != kind || range_offset + bytes > range.bytes) fail(message);
    if (offset) *offset = range_offset;
    return range;
}

// Translates a device address to the accessible mapping.
static char *host_address(Address start, size_t bytes, const char *message) {
    Address offset = 0;
    const Range range = require_range(start, bytes, DEVICE, message, &offset);
    return range.backing + offset;
}

static Result add_range(void *start, Range range) {
    std::lock_guard<std::mutex> guard(lock);
    ranges[(Address)start] = range;
    return SUCCESS;
}

static Range remove_range(Address start, int kind) {
    std::lock_guard<std::mutex> guard(lock);
    auto range = ranges.find(start);
    if (range == ranges.end() || range->second.kind != kind) fail("freed memory that is not allocated");
    const Range removed = range->second;
    ranges.erase(range);
    return removed;
}

static std::atomic<bool> hangs;

static bool hangs_at(const char *call) {
    const char *hanging_call = getenv("TENFOUR_TEST_HANGS");
    if (hanging_call && !strcmp(hanging_call, call)) hangs = true;
    return hangs;
}

static void wait_for_device(const char *call) {
    while (hangs_at(call)) pause();
}

static void *allocate_host(size_t bytes) {
    void *start = aligned_alloc(256, (bytes + 255) / 256 * 256);
    if (start) memset(start, 0xcd, bytes);
    return start;
}

extern "C" {

Result cuInit(unsigned) { return wait_for_device("cuInit"), SUCCESS; }
Result cuGetErrorName(Result, const char **name) { return *name = "AN_ERROR", SUCCESS; }
Result cuGetErrorString(Result, const char **text) { return *text = "mock driver error", SUCCESS; }
Result cuDriverGetVersion(int *version) { return *version = 12010, SUCCESS; }
Result cuDeviceGetCount(int *count) { return *count = 1, SUCCESS; }
Result cuDeviceGet(int *device, int ordinal) { return *device = ordinal, ordinal == 0 ? SUCCESS : INVALID_VALUE; }
Result cuDeviceGetName(char *name, int length, int) { return snprintf(name, length, "no device"), SUCCESS; }
Result cuDeviceGetAttribute(int *value, int attribute, int) {
    // Attributes: major compute capability (75), DMA-BUF support (124), and GPUDirect RDMA write ordering (118).
    *value = attribute == 75 ? 9 : attribute == 124 ? !getenv("TENFOUR_TEST_NO_DMA_BUF") : attribute == 118 ? 100 : 0;
    return SUCCESS;
}
Result cuDeviceTotalMem_v2(size_t *bytes, int) { return *bytes = (size_t)1 << 30, SUCCESS; }

Result cuDevicePrimaryCtxRetain(void **context, int) {
    std::lock_guard<std::mutex> guard(lock);
    retain_count++;
    return *context = &device_context, SUCCESS;
}
Result cuDevicePrimaryCtxRelease_v2(int) {
    wait_for_device("cuDevicePrimaryCtxRelease");
    std::lock_guard<std::mutex> guard(lock);
    if (--retain_count) return SUCCESS;
    if (!ranges.empty()) fail("memory is still allocated when the context is released");
    const char *released = getenv("TENFOUR_TEST_RELEASED");
    if (released) fclose(fopen(released, "w"));
    return SUCCESS;
}
Result cuCtxSetCurrent(void *context) { return current = context, SUCCESS; }
Result cuCtxGetCurrent(void **context) { return *context = current, SUCCESS; }

Result cuModuleLoadData(void **module, const void *image) {
    require_context();
    if (getenv("TENFOUR_TEST_OLD_DRIVER")) return UNSUPPORTED_PTX;
    std::string text((const char *)image);
    if (text.find(".version 8.1") == std::string::npos) return INVALID_VALUE;
    return *module = new std::string(text), SUCCESS;
}
Result cuModuleGetFunction(void **function, void *module, const char *name) {
    if (((std::string *)module)->find(std::string(".entry ") + name + "(") == std::string::npos) return NOT_FOUND;
    return *function = new std::string(name), SUCCESS;
}
Result cuModuleUnload(void *module) { return delete (std::string *)module, SUCCESS; }

Result cuStreamCreate(void **stream, unsigned) { return require_context(), *stream = malloc(1), SUCCESS; }
Result cuStreamDestroy_v2(void *stream) { return free(stream), SUCCESS; }
Result cuStreamQuery(void *) { return require_context(), SUCCESS; }
Result cuEventCreate(void **event, unsigned) { return require_context(), *event = new Event{0}, SUCCESS; }
Result cuEventDestroy_v2(void *event) { return delete (Event *)event, SUCCESS; }
Result cuEventRecord(void *event, void *) { return ((Event *)event)->polls = 0, SUCCESS; }
Result cuEventQuery(void *event) {
    return !hangs_at("cuEventQuery") && ((Event *)event)->polls++ ? SUCCESS : NOT_READY;
}

Result cuMemAlloc_v2(Address *start, size_t bytes) {
    require_context();
    wait_for_device("cuMemAlloc");
    const size_t mapped_bytes = (bytes + PAGE - 1) / PAGE * PAGE;
    const int file = memfd_create("device", MFD_CLOEXEC);
    if (file < 0 || ftruncate(file, mapped_bytes)) fail("out of memory");
    void *backing = mmap(nullptr, mapped_bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    void *inaccessible = mmap(nullptr, mapped_bytes, PROT_NONE, MAP_SHARED, file, 0);
    if (backing == MAP_FAILED || inaccessible == MAP_FAILED) fail("out of memory");
    memset(backing, 0xcd, bytes);
    return *start = (Address)inaccessible, add_range(inaccessible, {bytes, DEVICE, (char *)backing, file});
}
Result cuMemFree_v2(Address start) {
    require_context();
    wait_for_device("cuMemFree");
    const Range range = remove_range(start, DEVICE);
    const size_t mapped_bytes = (range.bytes + PAGE - 1) / PAGE * PAGE;
    return munmap(range.backing, mapped_bytes), munmap((void *)start, mapped_bytes), close(range.file), SUCCESS;
}
Result cuMemHostAlloc(void **start, size_t bytes, unsigned) {
    require_context();
    wait_for_device("cuMemHostAlloc");
    return *start = allocate_host(bytes), add_range(*start, {bytes, PINNED, nullptr, -1});
}
Result cuMemFreeHost(void *start) {
    require_context();
    wait_for_device("cuMemFreeHost");
    return remove_range((Address)start, PINNED), free(start), SUCCESS;
}
Result cuMemHostRegister_v2(void *start, size_t bytes, unsigned) {
    require_context();
    wait_for_device("cuMemHostRegister");
    return add_range(start, {bytes, REGISTERED, nullptr, -1});
}
Result cuMemHostUnregister(void *start) {
    require_context();
    wait_for_device("cuMemHostUnregister");
    return remove_range((Address)start, REGISTERED), SUCCESS;
}

// For an unknown address, all attributes are zero and the device ordinal is invalid.
Result cuPointerGetAttributes(unsigned count, const int *names, void **outputs, Address address) {
    Address offset = 0;
    const Range range = find_range(address, offset);
    const char *setting = getenv("TENFOUR_TEST_MAPPING_BYTES");
    const size_t mapping_bytes = setting ? strtoull(setting, nullptr, 10) : range.bytes, begin = mapping_bytes ? offset / mapping_bytes * mapping_bytes : 0;
    for (unsigned index = 0; index < count; index++) {
        void *output = outputs[index];
        switch (names[index]) {
        case 1: *(void **)output = range.kind == DEVICE ? &device_context : nullptr; break;
        case 2: *(unsigned *)output = !range.bytes ? 0 : range.kind == DEVICE ? 2 : 1; break;
        case 8: *(unsigned *)output = 0; break;
        case 9: *(int *)output = range.bytes ? 0 : -2; break;
        case 11: *(Address *)output = range.bytes ? address - offset + begin : 0; break;
        case 12: *(size_t *)output = mapping_bytes < range.bytes - begin ? mapping_bytes : range.bytes - begin; break;
        default: return INVALID_VALUE;
        }
    }
    return SUCCESS;
}
Result cuMemGetHandleForAddressRange(int *handle, Address start, size_t bytes, int type, unsigned long long flags) {
    require_context();
    if (getenv("TENFOUR_TEST_NO_DMA_BUF")) return NOT_SUPPORTED;
    Address offset = 0;
    const Range range = find_range(start, offset);
    const size_t mapped_bytes = (range.bytes + PAGE - 1) / PAGE * PAGE;
    if (range.kind != DEVICE || type != 1 || flags || start % PAGE || bytes % PAGE || offset + bytes > mapped_bytes) return INVALID_VALUE;
    const std::string path = "/proc/self/fd/" + std::to_string(range.file);
    *handle = open(path.c_str(), O_RDWR | O_CLOEXEC);
    return lseek(*handle, offset, SEEK_SET) < 0 ? INVALID_VALUE : SUCCESS;
}

Result cuMemcpyHtoDAsync_v2(Address to, const void *from, size_t bytes, void *) {
    require_context();
    return memcpy(host_address(to, bytes, "copy destination is not device memory"), from, bytes), SUCCESS;
}
Result cuMemcpyDtoHAsync_v2(void *to, Address from, size_t bytes, void *) {
    require_context();
    require_range((Address)to, bytes, PINNED, "copy destination is not pinned");
    return memcpy(to, host_address(from, bytes, "copy source is not device memory"), bytes), SUCCESS;
}
Result cuMemcpyDtoDAsync_v2(Address to, Address from, size_t bytes, void *) {
    require_context();
    const char *source = host_address(from, bytes, "copy source is not device memory");
    return memcpy(host_address(to, bytes, "copy destination is not device memory"), source, bytes), SUCCESS;
}
// Synchronous copies, which tests use to fill and read device memory.
Result cuMemcpyHtoD_v2(Address to, const void *from, size_t bytes) { return cuMemcpyHtoDAsync_v2(to, from, bytes, nullptr); }
Result cuMemcpyDtoH_v2(void *to, Address from, size_t bytes) {
    require_context();
    return memcpy(to, host_address(from, bytes, "copy source is not device memory"), bytes), SUCCESS;
}

// Translates the device addresses of a hash tree level.
static Level translate_level(Level level, size_t bytes) {
    level.input = (const uint4 *)host_address((Address)level.input, level.count * bytes, "hash input is not device memory");
    level.output = (uint4 *)host_address((Address)level.output, level.count * 32, "hash output is not device memory");
    return level;
}

Result cuLaunchKernel(void *function, unsigned blocks, unsigned stripes, unsigned depth, unsigned threads, unsigned, unsigned,
                      unsigned, void *, void **parameters, void **) {
    require_context();
    if (!blocks || !stripes || stripes > STRIPES_MAX || depth != 1 || threads != THREADS) return INVALID_VALUE;
    const std::string &name = *(const std::string *)function;
    if (name == "chunks" || name == "parents") {
        const bool has_chunks = name == "chunks";
        const Level level = translate_level(*(const Level *)parameters[0], has_chunks ? 1024 : 64);
        if (level.count > (unsigned long long)blocks * THREADS) fail("the grid is too small");
        return (has_chunks ? chunks_on_host : parents_on_host)(blocks, &level), SUCCESS;
    }
    Batch host_batch = *(const Batch *)parameters[0], *batch = &host_batch;
    for (unsigned index = 0; index < stripes; index++) {
        Stripe &stripe = host_batch.stripes[index];
        if (stripe.vector_count > (unsigned long long)blocks * THREADS) fail("the grid is too small");
        for (uint4 *&shard : stripe.shards)
            if (shard) shard = (uint4 *)host_address((Address)shard, stripe.vector_count * sizeof(uint4), "a shard is not in device memory");
    }
    if (name == "encode") encode_on_host(blocks, stripes, batch, nullptr);
    else if (name == "product1") product1_on_host(blocks, stripes, batch, (const Product<1> *)parameters[1]);
    else if (name == "product2") product2_on_host(blocks, stripes, batch, (const Product<2> *)parameters[1]);
    else if (name == "syndrome3") syndrome3_on_host(blocks, stripes, batch, (const Syndrome<3> *)parameters[1]);
    else if (name == "syndrome4") syndrome4_on_host(blocks, stripes, batch, (const Syndrome<4> *)parameters[1]);
    else return NOT_FOUND;
    return SUCCESS;
}

}
