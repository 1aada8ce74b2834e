/*
 * A C++20 wrapper of libtenfour, with RAII, `std::span` and exceptions. `tenfour.h` documents the behaviour of each call.
 *
 *     tenfour::Client client({.endpoints = {"tcp:127.0.0.1:9100"}, .http = "http://127.0.0.1:9000"});
 *     client.create_bucket("photos");
 *     client.put("photos", "hello", std::as_bytes(std::span("hello", 5)));
 *     std::vector<std::byte> all = client.get("photos", "hello");
 *     std::vector<float> weights(1 << 20);
 *     client.get_into("photos", "weights", std::as_writable_bytes(std::span(weights)));
 *
 * A failed call throws `tenfour::Error`. A string argument that contains a NUL byte throws `std::invalid_argument`. To make a call cancellable, pass
 * a `std::stop_token` as its last argument.
 */
#ifndef TENFOUR_HPP
#define TENFOUR_HPP

#include "tenfour.h"

#include <algorithm>
#include <array>
#include <chrono>
#include <cstddef>
#include <functional>
#include <future>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <stdexcept>
#include <stop_token>
#include <string>
#include <string_view>
#include <utility>
#include <variant>
#include <vector>

namespace tenfour {

/* The exception of a failed call. Its fields are those of tenfour_error. */
class Error : public std::runtime_error {
  public:
    explicit Error(const tenfour_error &error)
        : std::runtime_error(error.text), kind(static_cast<tenfour_kind>(error.kind)), is_retryable(error.is_retryable),
          outcome_unknown(error.outcome_unknown), needed(error.needed), code(error.code ? error.code : "") {}
    /* Frees `error`. */
    explicit Error(tenfour_error *error) : Error(*error) { tenfour_error_free(error); }

    tenfour_kind kind;
    bool is_retryable;
    bool outcome_unknown;
    std::uint64_t needed;
    std::string code; /* the S3 error code; empty if there is none */
};

namespace detail {

inline void check(tenfour_error *error) {
    if (error) throw Error(error);
}

template <auto free> struct Free {
    template <typename T> void operator()(T *held) const { free(held); }
};
template <typename T, auto free> using Owned = std::unique_ptr<T, Free<free>>;

/* Returns a C string. Rejects NUL bytes, because the truncated string would name a different object. */
inline const char *text(const std::string &text) {
    if (text.find('\0') != std::string::npos) throw std::invalid_argument("a string that contains a NUL byte cannot be passed to libtenfour");
    return text.c_str();
}
inline const char *optional(const std::string &given) { return given.empty() ? nullptr : text(given); }
inline std::string string(const char *text) { return text ? text : ""; }

/* A call that a stop token cancels. */
class Stoppable {
  public:
    explicit Stoppable(const std::stop_token &stop)
        : call_(stop.stop_possible() ? tenfour_call_new(nullptr, nullptr) : nullptr), cancel_(stop, [this] { tenfour_call_cancel(call_.get()); }) {}
    operator tenfour_call *() const { return call_.get(); }

  private:
    Owned<tenfour_call, tenfour_call_free> call_;
    std::stop_callback<std::function<void()>> cancel_;
};

} // namespace detail

/* Client options; see tenfour_client_options. Zero or an empty string selects the default. */
struct Config {
    std::vector<std::string> endpoints{};   /* gateways, tried in order */
    std::string http{};                     /* fallback if no endpoint is reachable */
    std::string access_key{}, secret_key{}; /* default: from the environment */
    std::string session_token{}, region{};
    std::size_t pool_bytes = 0;
    std::chrono::milliseconds connect_timeout{0}, answer_timeout{0};
    std::chrono::milliseconds patience{0}; /* an alias of `retry_timeout`, used if that is 0 */
    std::uint32_t attempts = 0;
    bool overwrite = false;
    std::string wire_encryption{};                              /* auto, always or never */
    std::optional<std::array<std::uint8_t, 32>> customer_key{}; /* SSE-C */
    std::chrono::milliseconds retry_timeout{0};                 /* how long to keep retrying, for example while a gateway restarts */
};

using Headers = std::map<std::string, std::string>;

/* An object's metadata, and the range that was read. */
struct Object {
    std::uint64_t size = 0, start = 0, count = 0; /* the whole object's size; the offset and length of the range */
    std::chrono::sys_time<std::chrono::milliseconds> modified;
    std::string etag, version_id, transport;
    Headers headers;
};

struct PutOptions {
    Headers headers{};
    std::string if_match{};
    bool only_if_absent = false;
};

struct GetOptions {
    std::uint64_t start = 0, length = 0, last = 0;
    std::string if_match{}, if_none_match{}, version_id{};
};

struct DeleteOptions {
    std::string if_match{}, version_id{};
};

struct ListOptions {
    std::string prefix{}, delimiter{}, start_after{};
    bool versions = false;
};

struct OpenOptions {
    std::string version_id{}; /* only for `open` */
    bool one_sided = false;
};

struct AppenderOptions {
    Headers headers{};
    std::optional<std::uint64_t> offset{}; /* default: the object's size, or 0 if it is missing */
    std::size_t queue_bytes = 0;
};

struct GetItem {
    std::string key;
    std::uint64_t start = 0, length = 0, last = 0;
};

struct PutItem {
    std::string key;
    std::span<const std::byte> data;
    PutOptions options{};
};

/* An item of a batch that was read. */
struct ItemRead {
    std::span<std::byte> data; /* a part of the batch's buffer */
    Object object;
};

/* The value or the error of one item of a batch, like C++23's std::expected. */
template <typename T> class Result {
  public:
    explicit Result(T value) : outcome_(std::move(value)) {}
    explicit Result(Error error) : outcome_(std::move(error)) {}
    bool has_value() const { return outcome_.index() == 0; }
    explicit operator bool() const { return has_value(); }
    /* Throws the item's error, if it has one. */
    T &value() {
        if (!has_value()) throw error();
        return std::get<T>(outcome_);
    }
    const T &value() const {
        if (!has_value()) throw error();
        return std::get<T>(outcome_);
    }
    const Error &error() const { return std::get<Error>(outcome_); }

  private:
    std::variant<T, Error> outcome_;
};

/* An object, a version, a common prefix or a bucket. */
struct Entry {
    std::string key;
    bool is_prefix = false, is_latest = false, is_marker = false;
    std::uint64_t size = 0;
    std::chrono::sys_time<std::chrono::milliseconds> modified;
    std::string etag, version_id;
};

namespace detail {

inline std::chrono::sys_time<std::chrono::milliseconds> time(std::int64_t ms) {
    return std::chrono::sys_time<std::chrono::milliseconds>(std::chrono::milliseconds(ms));
}

inline Object object(const tenfour_object &source) {
    Object object{source.size, source.start, source.count, time(source.modified_ms), string(source.etag), string(source.version_id), string(source.transport), {}};
    for (const tenfour_header &header : std::span(source.headers, source.headers_count)) object.headers[header.name] = header.value;
    return object;
}
inline Object object(tenfour_object *source) { return object(*Owned<tenfour_object, tenfour_object_free>(source)); }

/* Converts the results of a batch, and frees it. */
template <typename T, typename Convert> std::vector<Result<T>> results(tenfour_batch *batch, Convert convert) {
    const Owned<tenfour_batch, tenfour_batch_free> owned(batch);
    std::vector<Result<T>> results;
    results.reserve(batch->count);
    for (const tenfour_result *result : std::span(batch->results, batch->count)) {
        if (result->error) results.emplace_back(Error(*result->error));
        else results.emplace_back(convert(*result));
    }
    return results;
}

inline tenfour_open_options open_options(const OpenOptions &options) {
    return {sizeof(tenfour_open_options), optional(options.version_id), options.one_sided};
}

inline std::vector<Entry> entries(const tenfour_listing &listing) {
    std::vector<Entry> found;
    found.reserve(listing.count);
    for (const tenfour_entry *entry : std::span(listing.entries, listing.count)) {
        found.push_back({std::string(entry->key, entry->key_length), entry->is_prefix, entry->is_latest, entry->is_marker, entry->size,
                         time(entry->modified_ms), string(entry->etag), string(entry->version_id)});
    }
    return found;
}

/* A tenfour_put_options with the header array that it points to. */
struct Put {
    explicit Put(const PutOptions &options) {
        for (const auto &[name, value] : options.headers) headers.push_back({text(name), text(value)});
        c.struct_size = sizeof c;
        c.headers = headers.data();
        c.headers_count = headers.size();
        c.if_match = optional(options.if_match);
        c.only_if_absent = options.only_if_absent;
    }
    std::vector<tenfour_header> headers;
    tenfour_put_options c{};
};

inline tenfour_get_options get(const GetOptions &options) {
    return {sizeof(tenfour_get_options), options.start, options.length, options.last, optional(options.if_match), optional(options.if_none_match),
            optional(options.version_id)};
}

} // namespace detail

/* Reusable memory, which is registered with the RDMA device only once. */
class Buffer {
  public:
    std::span<std::byte> bytes() const { return {static_cast<std::byte *>(tenfour_buffer_data(buffer_.get())), tenfour_buffer_size(buffer_.get())}; }

  private:
    friend class Client;
    explicit Buffer(tenfour_buffer *buffer) : buffer_(buffer) {}
    detail::Owned<tenfour_buffer, tenfour_buffer_free> buffer_;
};

/* A multipart upload. The destructor aborts it unless it was completed. */
class Upload {
  public:
    Upload(Upload &&) = default;
    Upload &operator=(Upload &&) = delete;
    ~Upload() {
        if (upload_) tenfour_error_free(tenfour_upload_abort(upload_.get(), nullptr));
    }
    /* Uploads part `number` (1 to 10,000). Parts may be uploaded in any order, from several threads. */
    void part(std::uint32_t number, std::span<const std::byte> data, std::stop_token stop = {}) {
        detail::check(tenfour_upload_part(upload_.get(), number, data.data(), data.size(), detail::Stoppable(stop)));
    }
    Object complete(std::stop_token stop = {}) {
        tenfour_object *object = nullptr;
        detail::check(tenfour_upload_complete(upload_.get(), &object, detail::Stoppable(stop)));
        upload_.reset();
        return detail::object(object);
    }

  private:
    friend class Client;
    explicit Upload(tenfour_upload *upload) : upload_(upload) {}
    detail::Owned<tenfour_upload, tenfour_upload_free> upload_;
};

/* A read-only range of an open object. It may outlive its handle. */
class View {
  public:
    std::span<const std::byte> bytes() const { return {static_cast<const std::byte *>(view_->data), view_->size}; }

  private:
    friend class Handle;
    explicit View(tenfour_view *view) : view_(view) {}
    detail::Owned<tenfour_view, tenfour_view_free> view_;
};

/* An open version of an object. Thread-safe. The destructor closes it in the background. */
class Handle {
  public:
    std::string_view key() const {
        std::size_t length = 0;
        const char *key = tenfour_handle_key(handle_.get(), &length);
        return {key, length};
    }
    const Object &object() const { return object_; }
    std::uint64_t size() const { return object_.size; }
    /* Returns the current read mode: mapped, rdma-read, request, unpinned or closed. */
    std::string_view mode() const { return tenfour_handle_mode(handle_.get()); }

    /* Like pread: returns less than the size of `into` only at the end of the object. */
    std::size_t read(std::uint64_t offset, std::span<std::byte> into, std::stop_token stop = {}) const {
        std::size_t count = 0;
        detail::check(tenfour_handle_read(handle_.get(), offset, into.data(), into.size(), &count, detail::Stoppable(stop)));
        return count;
    }
    /* Returns up to `size` bytes, without a copy if the object is mapped. */
    View view(std::uint64_t offset = 0, std::size_t size = std::dynamic_extent, std::stop_token stop = {}) const {
        tenfour_view *view = nullptr;
        detail::check(tenfour_handle_view(handle_.get(), offset, size, &view, detail::Stoppable(stop)));
        return View(view);
    }
    /* Loads the object for one-sided reads, or throws an Error with the code OneSidedUnavailable. */
    void load(std::stop_token stop = {}) { detail::check(tenfour_handle_load(handle_.get(), detail::Stoppable(stop))); }
    /* Waits until the gateway has released the version. */
    void close(std::stop_token stop = {}) { detail::check(tenfour_handle_close(handle_.get(), detail::Stoppable(stop))); }

  private:
    friend class Client;
    explicit Handle(tenfour_handle *handle) : handle_(handle), object_(detail::object(tenfour_handle_object(handle))) {}
    detail::Owned<tenfour_handle, tenfour_handle_free> handle_;
    Object object_;
};

/* An ordered stream of appends. Thread-safe. As with std::ofstream, the destructor flushes, but only `close` reports an error. */
class Appender {
  public:
    Appender(Appender &&) = default;
    Appender &operator=(Appender &&) = delete;
    ~Appender() {
        if (appender_) tenfour_error_free(tenfour_appender_close(appender_.get(), nullptr));
    }
    /* Copies a record into the queue, and returns the offset of its end. */
    std::uint64_t append(std::span<const std::byte> record, std::stop_token stop = {}) {
        std::uint64_t end = 0;
        detail::check(tenfour_appender_append(appender_.get(), record.data(), record.size(), &end, detail::Stoppable(stop)));
        return end;
    }
    std::uint64_t end_offset() const { return tenfour_appender_end_offset(appender_.get()); }
    std::uint64_t durable_offset() const { return tenfour_appender_durable_offset(appender_.get()); }
    void wait_durable(std::uint64_t offset, std::stop_token stop = {}) {
        detail::check(tenfour_appender_wait_durable(appender_.get(), offset, detail::Stoppable(stop)));
    }
    void flush(std::stop_token stop = {}) { detail::check(tenfour_appender_flush(appender_.get(), detail::Stoppable(stop))); }
    void close(std::stop_token stop = {}) { detail::check(tenfour_appender_close(appender_.get(), detail::Stoppable(stop))); }

  private:
    friend class Client;
    explicit Appender(tenfour_appender *appender) : appender_(appender) {}
    detail::Owned<tenfour_appender, tenfour_appender_free> appender_;
};

/* A client of one cluster. Thread-safe. */
class Client {
  public:
    explicit Client(const Config &config) {
        std::vector<const char *> endpoints;
        for (const std::string &endpoint : config.endpoints) endpoints.push_back(detail::text(endpoint));
        endpoints.push_back(nullptr);
        tenfour_client_options options{};
        options.struct_size = sizeof options;
        options.endpoints = endpoints.data();
        options.http = detail::optional(config.http);
        options.access_key = detail::optional(config.access_key);
        options.secret_key = detail::optional(config.secret_key);
        options.session_token = detail::optional(config.session_token);
        options.region = detail::optional(config.region);
        options.pool_bytes = config.pool_bytes;
        options.connect_timeout_ms = static_cast<std::uint32_t>(config.connect_timeout.count());
        options.answer_timeout_ms = static_cast<std::uint32_t>(config.answer_timeout.count());
        options.patience_ms = static_cast<std::uint32_t>((config.retry_timeout.count() ? config.retry_timeout : config.patience).count());
        options.attempts = config.attempts;
        options.overwrite = config.overwrite;
        options.wire_encryption = detail::optional(config.wire_encryption);
        options.customer_key = config.customer_key ? config.customer_key->data() : nullptr;
        tenfour_client *client = nullptr;
        detail::check(tenfour_client_new(&options, &client));
        client_.reset(client);
    }

    /* Returns the current transport: verbs, shm, tcp or http. */
    std::string transport() const {
        const char *name = nullptr;
        detail::check(tenfour_client_transport(client_.get(), &name, nullptr));
        return name;
    }
    tenfour_client *c() const { return client_.get(); }

    Buffer allocate(std::size_t size) {
        tenfour_buffer *buffer = nullptr;
        detail::check(tenfour_buffer_new(client_.get(), size, &buffer));
        return Buffer(buffer);
    }
    /* Wraps GPU memory, so that it can be passed to calls. The host must not dereference the buffer's bytes. */
    Buffer of_device(void *device, std::size_t size) {
        tenfour_buffer *buffer = nullptr;
        detail::check(tenfour_buffer_of_device(client_.get(), device, size, &buffer));
        return Buffer(buffer);
    }

    Object put(const std::string &bucket, const std::string &key, std::span<const std::byte> data, const PutOptions &options = {},
               std::stop_token stop = {}) {
        tenfour_object *object = nullptr;
        const detail::Put put(options);
        detail::check(tenfour_put_object(client_.get(), detail::text(bucket), detail::text(key), data.data(), data.size(), &put.c, &object,
                                         detail::Stoppable(stop)));
        return detail::object(object);
    }

    /* Reads into the start of `into`. The result's `count` is the number of bytes read. */
    Object get_into(const std::string &bucket, const std::string &key, std::span<std::byte> into, const GetOptions &options = {},
                    std::stop_token stop = {}) {
        tenfour_object *object = nullptr;
        const tenfour_get_options get = detail::get(options);
        detail::check(tenfour_get_object(client_.get(), detail::text(bucket), detail::text(key), into.data(), into.size(), &get, &object,
                                         detail::Stoppable(stop)));
        return detail::object(object);
    }

    /* Reads an object, or a range of it, into a new vector. */
    std::vector<std::byte> get(const std::string &bucket, const std::string &key, const GetOptions &options = {}, std::stop_token stop = {}) {
        std::vector<std::byte> bytes(std::size_t{64} << 10);
        /* An object that is being appended to outgrows a buffer of exactly its last size. */
        for (std::size_t headroom = 0;; headroom = 2 * headroom + (64 << 10)) {
            try {
                bytes.resize(get_into(bucket, key, bytes, options, stop).count);
                return bytes;
            } catch (const Error &error) {
                if (error.kind != TENFOUR_BUFFER_TOO_SMALL) throw;
                bytes = std::vector<std::byte>(error.needed + headroom);
            }
        }
    }

    /* Asynchronous versions of `put` and `get_into`. The memory must stay valid until the future is ready. */
    std::future<void> start_put(const std::string &bucket, const std::string &key, std::span<const std::byte> data, const PutOptions &options = {}) {
        const detail::Put put(options);
        return start([&](tenfour_call *call) {
            return tenfour_put_object(client_.get(), detail::text(bucket), detail::text(key), data.data(), data.size(), &put.c, nullptr, call);
        });
    }
    std::future<void> start_get_into(const std::string &bucket, const std::string &key, std::span<std::byte> into, const GetOptions &options = {}) {
        const tenfour_get_options get = detail::get(options);
        return start([&](tenfour_call *call) {
            return tenfour_get_object(client_.get(), detail::text(bucket), detail::text(key), into.data(), into.size(), &get, nullptr, call);
        });
    }

    /* Reads up to 1,024 items into one buffer. */
    std::vector<Result<ItemRead>> get_many(const std::string &bucket, const std::vector<GetItem> &items, std::span<std::byte> into, std::stop_token stop = {}) {
        std::vector<tenfour_get_item> c_items;
        for (const GetItem &item : items) c_items.push_back({detail::text(item.key), item.start, item.length, item.last});
        tenfour_batch *batch = nullptr;
        detail::check(
            tenfour_get_many(client_.get(), detail::text(bucket), c_items.data(), c_items.size(), into.data(), into.size(), &batch, detail::Stoppable(stop)));
        return detail::results<ItemRead>(
            batch, [&](const tenfour_result &result) { return ItemRead{into.subspan(result.offset, result.object->count), detail::object(*result.object)}; });
    }
    /* Stores up to 1,024 objects, each with its own commit. */
    [[nodiscard]] std::vector<Result<Object>> put_many(const std::string &bucket, const std::vector<PutItem> &items, std::stop_token stop = {}) {
        std::vector<detail::Put> options;
        options.reserve(items.size()); /* `c_items` points into it */
        std::vector<tenfour_put_item> c_items;
        for (const PutItem &item : items) c_items.push_back({detail::text(item.key), item.data.data(), item.data.size(), &options.emplace_back(item.options).c});
        tenfour_batch *batch = nullptr;
        detail::check(tenfour_put_many(client_.get(), detail::text(bucket), c_items.data(), c_items.size(), &batch, detail::Stoppable(stop)));
        return detail::results<Object>(batch, [](const tenfour_result &result) { return detail::object(*result.object); });
    }

    Handle open(const std::string &bucket, const std::string &key, const OpenOptions &options = {}, std::stop_token stop = {}) {
        const tenfour_open_options c_options = detail::open_options(options);
        tenfour_handle *handle = nullptr;
        detail::check(tenfour_open(client_.get(), detail::text(bucket), detail::text(key), &c_options, &handle, detail::Stoppable(stop)));
        return Handle(handle);
    }
    std::vector<Result<Handle>> open_many(const std::string &bucket, const std::vector<std::string> &keys, const OpenOptions &options = {},
                                          std::stop_token stop = {}) {
        const tenfour_open_options c_options = detail::open_options(options);
        std::vector<const char *> c_keys(keys.size());
        std::ranges::transform(keys, c_keys.begin(), detail::text);
        tenfour_batch *batch = nullptr;
        detail::check(tenfour_open_many(client_.get(), detail::text(bucket), c_keys.data(), c_keys.size(), &c_options, &batch, detail::Stoppable(stop)));
        return detail::results<Handle>(batch, [](const tenfour_result &result) { return Handle(result.handle); });
    }
    std::vector<Handle> open_prefix(const std::string &bucket, const std::string &prefix, const OpenOptions &options = {}, std::stop_token stop = {}) {
        const tenfour_open_options c_options = detail::open_options(options);
        tenfour_batch *batch = nullptr;
        detail::check(tenfour_open_prefix(client_.get(), detail::text(bucket), detail::text(prefix), &c_options, &batch, detail::Stoppable(stop)));
        const detail::Owned<tenfour_batch, tenfour_batch_free> owned(batch);
        std::vector<Handle> handles;
        for (const tenfour_result *result : std::span(batch->results, batch->count)) handles.push_back(Handle(result->handle));
        return handles;
    }

    /* Appends to an object whose size is `offset`. The result's `size` is the next offset. */
    Object append(const std::string &bucket, const std::string &key, std::uint64_t offset, std::span<const std::byte> data, const PutOptions &options = {},
                  std::stop_token stop = {}) {
        tenfour_object *object = nullptr;
        const detail::Put put(options);
        detail::check(tenfour_append_object(client_.get(), detail::text(bucket), detail::text(key), offset, data.data(), data.size(), &put.c, &object,
                                            detail::Stoppable(stop)));
        return detail::object(object);
    }
    Appender appender(const std::string &bucket, const std::string &key, const AppenderOptions &options = {}, std::stop_token stop = {}) {
        std::vector<tenfour_header> headers;
        for (const auto &[name, value] : options.headers) headers.push_back({detail::text(name), detail::text(value)});
        const tenfour_appender_options c{sizeof c, headers.data(), headers.size(), options.offset.has_value(), options.offset.value_or(0), options.queue_bytes};
        tenfour_appender *appender = nullptr;
        detail::check(tenfour_appender_new(client_.get(), detail::text(bucket), detail::text(key), &c, &appender, detail::Stoppable(stop)));
        return Appender(appender);
    }
    /* Reads from `offset` on, waiting for there to be any bytes. Returns their number, which is 0 only after the timeout. */
    std::size_t read_beyond(const std::string &bucket, const std::string &key, std::uint64_t offset, std::span<std::byte> into,
                            std::chrono::milliseconds timeout, std::stop_token stop = {}) {
        std::size_t count = 0;
        detail::check(tenfour_read_beyond(client_.get(), detail::text(bucket), detail::text(key), offset, into.data(), into.size(),
                                          std::max<std::int64_t>(timeout.count(), 0), &count, detail::Stoppable(stop)));
        return count;
    }

    Object head(const std::string &bucket, const std::string &key, const GetOptions &options = {}, std::stop_token stop = {}) {
        tenfour_object *object = nullptr;
        const tenfour_get_options get = detail::get(options);
        detail::check(tenfour_head_object(client_.get(), detail::text(bucket), detail::text(key), &get, &object, detail::Stoppable(stop)));
        return detail::object(object);
    }
    void remove(const std::string &bucket, const std::string &key, const DeleteOptions &options = {}, std::stop_token stop = {}) {
        const tenfour_delete_options c{sizeof c, detail::optional(options.if_match), detail::optional(options.version_id)};
        detail::check(tenfour_delete_object(client_.get(), detail::text(bucket), detail::text(key), &c, detail::Stoppable(stop)));
    }
    Upload upload(const std::string &bucket, const std::string &key, const PutOptions &options = {}, std::stop_token stop = {}) {
        tenfour_upload *upload = nullptr;
        const detail::Put put(options);
        detail::check(tenfour_upload_new(client_.get(), detail::text(bucket), detail::text(key), &put.c, &upload, detail::Stoppable(stop)));
        return Upload(upload);
    }

    /* Calls `take` for each entry in order, and fetches pages as needed. */
    void list(const std::string &bucket, const ListOptions &options, const std::function<void(const Entry &)> &take, std::stop_token stop = {}) {
        std::string token;
        do {
            tenfour_list_options c{};
            c.struct_size = sizeof c;
            c.prefix = detail::optional(options.prefix);
            c.delimiter = detail::optional(options.delimiter);
            c.start_after = detail::optional(options.start_after);
            c.token = detail::optional(token);
            c.versions = options.versions;
            tenfour_listing *page = nullptr;
            detail::check(tenfour_list_objects(client_.get(), detail::text(bucket), &c, &page, detail::Stoppable(stop)));
            const detail::Owned<tenfour_listing, tenfour_listing_free> listing(page);
            for (const Entry &entry : detail::entries(*listing)) take(entry);
            token = detail::string(listing->next);
        } while (!token.empty());
    }
    void create_bucket(const std::string &bucket) { detail::check(tenfour_create_bucket(client_.get(), detail::text(bucket), nullptr)); }
    void delete_bucket(const std::string &bucket) { detail::check(tenfour_delete_bucket(client_.get(), detail::text(bucket), nullptr)); }
    std::vector<Entry> buckets() {
        tenfour_listing *page = nullptr;
        detail::check(tenfour_list_buckets(client_.get(), &page, nullptr));
        const detail::Owned<tenfour_listing, tenfour_listing_free> listing(page);
        return detail::entries(*listing);
    }

  private:
    template <typename Begin> static std::future<void> start(Begin begin) {
        auto promise = std::make_unique<std::promise<void>>();
        std::future<void> done = promise->get_future();
        const auto on_done = [](void *context, tenfour_error *error) {
            const std::unique_ptr<std::promise<void>> promise(static_cast<std::promise<void> *>(context));
            if (error) promise->set_exception(std::make_exception_ptr(Error(error)));
            else promise->set_value();
        };
        const detail::Owned<tenfour_call, tenfour_call_free> call(tenfour_call_new(on_done, promise.get()));
        detail::check(begin(call.get()));
        promise.release();
        return done;
    }

    detail::Owned<tenfour_client, tenfour_client_free> client_;
};

} // namespace tenfour

#endif
